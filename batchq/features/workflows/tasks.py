"""The master's task that advances workflows and forwards batch callbacks."""

from __future__ import annotations

from collections.abc import Iterator

from batchq.core.clock import monotonic
from batchq.core.store import Store
from batchq.features.workflows.forwarder import forward
from batchq.master.tasks import SLICE_S, Task


class WorkflowEvents(Task):
    """Runs `forward` in short slices."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._unfinished: dict[str, Iterator[None]] = {}

    def serve_queue(self, queue: str) -> bool:
        work = self._unfinished.pop(queue, None) or forward(self._store, queue, shuffle=True)
        until = monotonic() + SLICE_S
        for _ in work:
            if monotonic() >= until:
                self._unfinished[queue] = work
                return True
        return False
