"""`batchq.map(preload=False)`: the usual master, in a new interpreter. Only its workers load the function."""

import os
import pickle
import socket
import subprocess
import sys
import traceback
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, NoReturn

from batchq.core.formats.batch import map_id_prefix
from batchq.errors import ConfigError
from batchq.features.parallel.definitions import Receiver, Sender
from batchq.features.parallel.pickles import WriteError, writing_to
from batchq.features.parallel.pools import MapPool, PoolOptions
from batchq.master.caller import Caller
from batchq.master.local_master import LocalMaster
from batchq.system import inherited_generators

if TYPE_CHECKING:
    from batchq.features.parallel.saved_results import ResultWriter

_PROGRAM = f"import sys; sys.path[:] = sys.argv[2:]; from {__name__} import FreshPool; FreshPool.serve(sys.argv[1])"
_PLAN, _LOAD_ERROR = "plan", "load-error"


class _Plan(NamedTuple):
    """What a forked master would inherit."""

    options: PoolOptions
    flags: dict[str, object]
    writer: ResultWriter | None
    notice_fd: int
    channel_fd: int
    caller_pid: int
    map_prefix: str
    argv: list[str]
    earlier_pools: int
    saved_size: int

    @property
    def descriptors(self) -> list[int]:
        of_writer = [] if self.writer is None else [self.writer.folder_fd, self.writer.log_fd]
        return [self.notice_fd, self.channel_fd, *of_writer]


class FreshPool(MapPool):
    # -- in the caller

    def _launch(self, channel: socket.socket) -> None:
        # This creates the spool, which needs an empty folder.
        self.app.producer.store.promote("default")
        self._send_function()
        plan = _Plan(
            options=self.options,
            flags=dict(self.app.producer.flags),
            writer=self._writer,
            notice_fd=self._notice_fd,
            channel_fd=channel.fileno(),
            caller_pid=os.getpid(),
            map_prefix=map_id_prefix.get(),
            argv=sys.argv,
            earlier_pools=inherited_generators.forks.pools,
            saved_size=self._saved_size,
        )
        with writing_to(self.folder):
            Path(self.folder, _PLAN).write_bytes(pickle.dumps(plan))
        # multiprocessing passes on options such as -O and -W in the same way.
        flags = subprocess._args_from_interpreter_flags()  # type: ignore[attr-defined]
        path = [one for one in sys.path if isinstance(one, str)]
        sys.stdout.flush()
        process = subprocess.Popen(
            [sys.executable, *flags, "-c", _PROGRAM, self.folder, *path],
            stdin=subprocess.DEVNULL,
            pass_fds=plan.descriptors,
            start_new_session=True,
        )
        # The pool reaps the master, so Popen must not.
        self.pid, process.returncode = process.pid, 0

    def _send_function(self) -> None:
        sender = Sender(self.folder)
        self.item_pickler = sender.item_pickler()
        try:
            sender.send_function(self.function)
        except WriteError:
            raise
        except Exception as error:
            raise ConfigError(
                f"With preload=False, {self.options.handler} and the variables that it uses must be picklable: "
                f"{error}. Create that value inside the function, or move both to a module that the program imports. "
                "Open an output file for appending, because each worker opens it again."
            ) from error

    def _until_ready(self) -> Iterator[float]:
        for pause_s in super()._until_ready():
            self._check_loading()
            yield pause_s

    def _check(self) -> None:
        if self._has_exited():
            self._check_loading()
        super()._check()

    def _check_loading(self) -> None:
        if (path := Path(self.folder, _LOAD_ERROR)).exists():
            trace = path.read_text(errors="replace")
            raise ConfigError(f"With preload=False, a worker could not load {self.options.handler}:\n{trace}")

    # -- in the new interpreter

    @classmethod
    def serve(cls, folder: str) -> NoReturn:
        plan: _Plan = pickle.loads(Path(folder, _PLAN).read_bytes())
        sys.argv = plan.argv
        inherited_generators.forks.pools = plan.earlier_pools
        inherited_generators.forks.saved = plan.saved_size
        for descriptor in plan.descriptors:
            os.set_inheritable(descriptor, False)
        MapPool.is_in_new_interpreter = True
        pool = cls(plan.options)
        pool.app.producer.set_flags(plan.flags)
        pool.define(plan.writer, plan.notice_fd)
        # In a start hook, loading does not count towards the first item's timeout.
        pool.app.on_worker_start(pool._load_function)
        caller = Caller(plan.caller_pid, socket.socket(fileno=plan.channel_fd), {})
        LocalMaster(pool.app, pool._settings, caller, plan.map_prefix, folder).run()

    def _load_function(self) -> None:
        try:
            self.function = Receiver(self.folder).function
            inherited_generators.reseed_loaded()
        except BaseException:
            draft = Path(self.folder, f"{_LOAD_ERROR}.{os.getpid()}")
            draft.write_text(traceback.format_exc().rstrip(), errors="replace")
            draft.replace(draft.with_name(_LOAD_ERROR))
            raise
