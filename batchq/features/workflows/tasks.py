"""The master's task that advances workflows and forwards batch callbacks."""

from collections.abc import Iterator
from functools import partial
from math import inf

from batchq.core.formats.workflows import LEFT_MS
from batchq.core.util.clock import monotonic
from batchq.features.workflows.forwarder import forward
from batchq.master.tasks.base import SLICE_S, Access, Task


class WorkflowEvents(Task):
    """Runs `forward` in short slices. If it leaves work to another process, it soon checks that the work was done."""

    def __init__(self, access: Access) -> None:
        self._access = access
        self._unfinished: dict[str, Iterator[None]] = {}
        #: When to look at each queue again.
        self._check_at: dict[str, float] = {}
        self._has_left_work = False

    def serve_queue(self, queue: str) -> bool:
        work = self._unfinished.pop(queue, None)
        if work is None:
            work = forward(self._access.store, queue, on_left=partial(self._check_later, queue))
        until = monotonic() + SLICE_S
        for _ in work:
            if monotonic() >= until:
                self._unfinished[queue] = work
                return True
        return False

    def _check_later(self, queue: str) -> None:
        self._has_left_work = True
        self._check_at.setdefault(queue, monotonic() + LEFT_MS / 1000)

    def due_at(self) -> float:
        return min(self._check_at.values(), default=inf)

    def run(self) -> None:
        if self.due_at() > monotonic():
            return
        queue = min(self._check_at, key=self._check_at.__getitem__)
        del self._check_at[queue]
        if self._access.attempt(partial(self.serve_queue, queue), queue):
            self._check_at[queue] = monotonic()

    def has_work(self) -> bool:
        """Return whether work was left since the last call. Its jobs may have come after the queues were checked."""
        has_left_work = self._has_left_work
        self._has_left_work = False
        return has_left_work
