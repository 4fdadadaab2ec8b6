"""The pool of one map."""

import pickle
import socket
from collections.abc import Callable
from functools import cache
from typing import TYPE_CHECKING, Any, NamedTuple

from batchq.app import App
from batchq.core.util.durations import Duration
from batchq.features.parallel.journal import GroupRunner
from batchq.integrations import multiprocessing
from batchq.master.local_pool import LocalPool
from batchq.system import inherited_files, inherited_generators

if TYPE_CHECKING:
    from batchq.features.parallel.saved_results import ResultWriter, SavedResults


class PoolOptions(NamedTuple):
    handler: str
    processes: int | None
    timeout: Duration | None
    max_rss_hard: int | str | None
    keep_worker: bool | None


class MapPool(LocalPool):
    """Its master is a fork of the caller. Set `function` and call `define` before entering the block."""

    #: Whether this process belongs to a pool without preloading, whose workers import the program's modules again.
    is_in_new_interpreter = False
    _is_disposable = True
    #: Without preloading, each worker sets this when it starts.
    function: Callable[..., Any]

    def __init__(self, options: PoolOptions) -> None:
        self.options = options
        self.app = App(max_attempts=1, history="off", timeout=options.timeout, max_rss_hard=options.max_rss_hard)
        self.app.producer.uses_project_settings = False
        #: The class that pickles the items must derive from this one.
        self.item_pickler: type[pickle.Pickler] = pickle.Pickler
        #: The results of earlier runs, whose random numbers this run must not repeat.
        self.saved: SavedResults | None = None
        # A function often opens its output at its first call, and a map that fails kills its workers.
        self._adopt_outputs_once = cache(inherited_files.adopt_outputs)
        given = {"processes": options.processes, "keep_worker": options.keep_worker}
        settings = {name: value for name, value in given.items() if value is not None}
        super().__init__(self.app, settings, isolated=True, wait=False)

    def define(self, writer: ResultWriter | None, notice_fd: int) -> None:
        self._writer, self._notice_fd = writer, notice_fd
        self.app.job(name=self.options.handler, batch_claim=False)(lambda group: self.runner().run(group))

    def _launch(self, channel: socket.socket) -> None:
        self._callers_queues = multiprocessing.find_queues()
        inherited_generators.forks.saved = self._saved_size
        try:
            super()._launch(channel)
        finally:
            inherited_generators.after_map_fork()
        self._callers_queues.clear()

    @property
    def _saved_size(self) -> int:
        return 0 if self.saved is None else self.saved.size

    def _find_generators(self) -> None:
        inherited_generators.find_for_map(() if self.saved is None else self.saved.used_generators())

    def _detach(self) -> None:
        super()._detach()
        multiprocessing.share_queues(self._callers_queues)

    def _start_watching(self) -> None:
        """Do nothing, because the map's loop checks the master and raises its failure."""

    @property
    def folder(self) -> str:
        """The temporary spool, which exists only inside the block."""
        return str(self.app.settings.spool)

    def runner(self) -> GroupRunner:
        return GroupRunner(
            self.function,
            self._writer,
            self.folder,
            self.app.settings.timeout_ms,
            self._notice_fd,
            self._adopt_outputs_once,
        )
