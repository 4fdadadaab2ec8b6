"""Children of the master that move jobs from elsewhere into the store.

Their calls can hang or run the app's code, so the master only keeps them running. A child reports through a pipe after
each pass, and ends when that pipe is closed, as it is on a reload.
"""

import os
import selectors
import signal
import threading
from collections.abc import Iterator
from contextlib import suppress
from math import inf
from typing import Any

from batchq import log
from batchq.core.util.clock import monotonic
from batchq.core.util.json import orjson
from batchq.master.tasks.base import LOG_AGAIN_S, Task, TaskContext
from batchq.system.pipes import pipe, wait_for
from batchq.system.titles import Title

#: How long a master that exits waits for the relay of a source to finish its pass.
LAST_PASS_S = 2.0


class Relay(Task):
    """Keeps one child running. `restart_s` is the shortest time between two starts."""

    def __init__(self, context: TaskContext, restart_s: float) -> None:
        self._context = context
        self._restart_s = restart_s
        self._pid = 0
        self._fd: int | None = None
        self._start_at = 0.0
        self._unread = b""
        self._reported_at = 0.0
        #: The latest report. It has only `sent` if the child has failed.
        self._report: dict[str, Any] = {}
        #: The number of reports since `has_work` first asked, or since one that had sent jobs.
        self._idle_reports: int | None = None
        self._logged = log.Throttle(LOG_AGAIN_S)

    def reports(self) -> Iterator[dict[str, Any]]:
        """Do the work in the child, and yield a report after each pass. Its `sent` is true if it sent jobs."""
        raise NotImplementedError

    def log_failure(self, why: str, error: Exception | None = None) -> None:
        raise NotImplementedError

    def on_report(self) -> None:
        """Called when the child has reported."""

    def explain_exit(self) -> str:
        """Called when the child has ended unexpectedly."""
        return "the relay ended; it is restarted"

    def has_work(self) -> bool:
        # The pass that is in progress may have found a queue still full.
        self._idle_reports = self._idle_reports or 0
        return self._idle_reports < 3

    def due_at(self) -> float:
        return self._start_at if self._fd is None else inf

    def run(self) -> None:
        if self._fd is not None or monotonic() < self._start_at:
            return
        self._reported_at = monotonic()
        self._start_at = self._reported_at + self._restart_s
        try:
            self._fd, write = pipe()
            self._context.selector.register(self._fd, selectors.EVENT_READ, self._on_readable)
            try:
                self._pid = self._context.fork(lambda: self._serve(write))
            finally:
                os.close(write)
        except OSError as error:
            self._on_exit(f"cannot fork the relay: {error}")

    def _on_readable(self, mask: int) -> None:
        assert self._fd is not None
        if not (data := os.read(self._fd, 65536)):
            self._on_exit(self.explain_exit())
            return
        self._reported_at = monotonic()
        self.on_report()
        *lines, self._unread = (self._unread + data).split(b"\n")
        for line in lines:
            self._record(orjson.loads(line))

    def _record(self, report: dict[str, Any]) -> None:
        self._report = report
        if self._idle_reports is not None:
            self._idle_reports = None if report["sent"] else self._idle_reports + 1

    def _on_exit(self, why: str) -> None:
        self._pid = 0
        self.close()
        self._record({"sent": 0})
        if self._logged.allows():
            self.log_failure(why)

    def _signal(self, signum: int) -> None:
        if self._pid:
            with suppress(ProcessLookupError):
                os.kill(self._pid, signum)

    def close(self) -> None:
        self._signal(signal.SIGKILL)
        if self._fd is not None:
            self._context.selector.unregister(self._fd)
        self.close_in_child()

    def close_in_child(self) -> None:
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None

    def _serve(self, fd: int) -> int:
        try:
            for report in self.reports():
                os.write(fd, orjson.dumps(report) + b"\n")
        except BrokenPipeError, BlockingIOError:
            pass
        except Exception as error:  # noqa: BLE001 - the app may fail to import
            self.log_failure(repr(error), error)
            return 1
        return 0


class SourceRelay(Relay):
    """Runs one of the app's `JobSource`s until the pool begins to stop."""

    runs_while_stopping = False

    def __init__(self, name: str, context: TaskContext) -> None:
        super().__init__(context, restart_s=1.0)
        self._name = name
        self._is_stopping = False

    def reports(self) -> Iterator[dict[str, Any]]:
        context, stop = self._context, threading.Event()
        Title(f"relay of {context.app_name}").say(self._name)
        [source] = [one for one in context.load_producer().registry.sources if one.name == self._name]
        signal.signal(signal.SIGTERM, lambda signum, frame: stop.set())
        for found_work in source.passes(context.queues):
            if stop.is_set():
                return
            yield {"sent": found_work}

    def log_failure(self, why: str, error: Exception | None = None) -> None:
        if not self._is_stopping:
            log.event("error", "source_blocked", source=self._name, error=why, exc=error)

    def before_stop(self) -> None:
        self._is_stopping = True
        self._signal(signal.SIGTERM)

    def close(self) -> None:
        deadline = monotonic() + LAST_PASS_S
        while self._pid and self._fd is not None and (left_s := deadline - monotonic()) > 0:
            # The child ignores this until it has loaded the app.
            self._signal(signal.SIGTERM)
            if wait_for(self._fd, seconds=min(left_s, 0.1)) and not os.read(self._fd, 65536):
                self._pid = 0
        super().close()
