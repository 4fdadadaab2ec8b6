"""Handles the signals that a master receives, and the requests from its control socket and from the store."""

import os
import signal
from collections.abc import Callable, Iterator
from functools import partial

from batchq import log
from batchq.core.settings.config import MAX_PROCESSES
from batchq.errors import BatchqError
from batchq.master.lifecycle import REQUESTED, Lifecycle
from batchq.master.report import log_workers, workers_of
from batchq.master.status import Status
from batchq.master.tasks.base import Access, Sliced
from batchq.master.tasks.health import BootWatch
from batchq.master.tasks.maintenance import Publisher
from batchq.master.tasks.stacks import Dumps
from batchq.system.scoreboard import Scoreboard

#: The time that idle workers need to show a new state on the scoreboard.
STATE_CHANGE_S = 0.05
#: The interval between checks for a request in the store.
REQUEST_POLL_S = 1.0

_NO_MAIN_WORKERS = "the pool has only dedicated workers; change the dedicated setting, and reload"


class QuietRequests(Sliced):
    """Follows the dashboard's requests to stop or resume claiming. Each applies once, so a signal can undo it."""

    runs_while_stopping = False

    def __init__(self, access: Access, master_id: str, set_quiet: Callable[[bool], None], handled_ms: int) -> None:
        super().__init__(REQUEST_POLL_S, first_in_s=REQUEST_POLL_S)
        self._access = access
        self._read = partial(access.store.quiet_request, master_id)
        self._set_quiet = set_quiet
        #: The time of the last request that was followed.
        self.handled_ms = handled_ms

    def slices(self) -> Iterator[None]:
        request = self._access.attempt(self._read)
        if request is not None and request.at_ms != self.handled_ms:
            self.handled_ms = request.at_ms
            self._set_quiet(request.quiet)
        yield


class Commands:
    def __init__(
        self,
        lifecycle: Lifecycle,
        board: Scoreboard,
        access: Access,
        status: Status,
        publisher: Publisher,
        boot_watch: BootWatch,
        dumps: Dumps,
    ) -> None:
        self._lifecycle = lifecycle
        self._pool = lifecycle.pool
        self._board = board
        self._access = access
        self._status = status
        self._publisher = publisher
        self._boot_watch = boot_watch
        self._dumps = dumps

    def on_signal(self, number: int) -> None:
        match number:
            case signal.SIGTERM if "DYNO" in os.environ:
                # Heroku may send several for one shutdown.
                self._lifecycle.stop("SIGTERM")
            case signal.SIGTERM | signal.SIGINT:
                self._lifecycle.stop(signal.Signals(number).name, at_once=self._lifecycle.shutdown.has_begun)
            case signal.SIGQUIT:
                self._lifecycle.stop("SIGQUIT", at_once=True)
            case signal.SIGHUP:
                self._lifecycle.request_reload()
            case signal.SIGTTIN:
                self._resize_by(1)
            case signal.SIGTTOU:
                self._resize_by(-1)
            case signal.SIGTSTP | signal.SIGCONT:
                self.set_quiet(number == signal.SIGTSTP)
            case signal.SIGUSR1:
                self._dump()
            case signal.SIGCHLD:
                self._pool.reap_suspended()

    def on_request(self, request: dict[str, object]) -> dict[str, object]:
        """Handle a request from the control socket. Raises BatchqError to refuse it."""
        match request:
            case {"do": "ping"}:
                self._boot_watch.check()
            case {"do": "status"}:
                return self._status.as_dict()
            case {"do": "workers"}:
                return {"workers": workers_of(self._pool)}
            case {"do": "stop", **options}:
                self._lifecycle.stop(REQUESTED, at_once=bool(options.get("at_once")))
            case {"do": "reload"}:
                self._lifecycle.request_reload()
            case {"do": "quiet" | "resume" as command}:
                self.set_quiet(command == "quiet")
            case {"do": "resize", "processes": int(want)} if 1 <= want <= MAX_PROCESSES:
                if self._pool.main is None:
                    raise BatchqError(f"resize: {_NO_MAIN_WORKERS}")
                self._lifecycle.resize(self._pool.main, want)
            case {"do": "resize"}:
                raise BatchqError(f"resize: expected processes from 1 to {MAX_PROCESSES}")
            case _:
                raise BatchqError("do: expected ping, status, workers, stop, reload, quiet, resume or resize")
        return {"pid": self._status.pid, "state": self._status.state}

    def _resize_by(self, change: int) -> None:
        main = self._pool.main
        if main is None:
            log.event("warning", "not_resized", why=_NO_MAIN_WORKERS)
        else:
            self._lifecycle.resize(main, main.want + change)

    def set_quiet(self, quiet: bool) -> None:
        """Make the workers stop or resume claiming."""
        if self._board.quiet == quiet or self._lifecycle.shutdown.has_begun:
            return
        self._board.quiet = quiet
        self._publisher.start_in(STATE_CHANGE_S)
        why = None if quiet else "the pool claims jobs again"
        log.event("info", "quiet" if quiet else "going_on", workers=len(self._pool), why=why)
        for child in self._pool:
            child.wake()

    def _dump(self) -> None:
        """Log the scoreboard now, and the workers' stacks when they have written them."""
        log.event(
            "info",
            "scoreboard",
            pid=self._status.pid,
            workers=len(self._pool),
            want=self._pool.want,
            quiet=self._board.quiet,
            unreaped=len(self._pool.unreaped),
            store="up" if self._access.outage_since is None else "away",
        )
        log_workers(self._pool)
        self._dumps.request(self._pool)
