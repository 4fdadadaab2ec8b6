"""The master's tasks that store samples of the queues and the handlers' statistics."""

from collections.abc import Callable, Collection, Iterator
from functools import partial

from batchq.core.util.clock import monotonic
from batchq.features.history import handlers
from batchq.features.history.samples import HOUR, QueueSampler, Work
from batchq.master.tasks.base import Access, Sliced
from batchq.system.meters import OTHER, Counts, Meters

HANDLERS_S = 10.0
#: How long each task may delay the master's exit or reload.
CLOSE_S = 1.0


class QueueSampling(Sliced):
    """Samples the statistics of all queues for the dashboard's charts."""

    def __init__(self, access: Access, active_queues: Callable[[], Collection[str]], meters: Meters) -> None:
        super().__init__(HOUR.step_ms / 1000, first_in_s=HOUR.step_ms / 1000)
        self._access = access
        self._active_queues = active_queues
        self._sampler = QueueSampler(access.store, partial(_work_by_queue, meters))

    def slices(self) -> Iterator[None]:
        return self._access.attempt_slices(self._sampler.sample_all(self._active_queues()))

    def close(self) -> None:
        _finish(self._access.attempt_slices(self._sampler.sample_new_work()))

    def before_reload(self) -> None:
        self.close()


class HandlerStatistics(Sliced):
    """Adds what the workers have counted to the handlers' statistics in the store."""

    def __init__(self, access: Access, meters: Meters, release: str) -> None:
        super().__init__(HANDLERS_S, first_in_s=HANDLERS_S)
        self._access = access
        self._writer = handlers.Writer(access.store, meters, release)

    def slices(self) -> Iterator[None]:
        for queue, write in self._writer.changes():
            yield self._access.attempt(write, queue)

    def close(self) -> None:
        _finish(self.slices())

    def before_reload(self) -> None:
        self.close()


def _work_by_queue(meters: Meters) -> dict[str, Work]:
    work: dict[str, Work] = {}
    for (queue, handler), cells in meters.rows():
        if (queue, handler) != OTHER:
            counts = Counts.of(cells)
            so_far = work.get(queue, Work())
            work[queue] = Work(so_far.completed + counts.completed, so_far.failed + counts.failed)
    return work


def _finish(slices: Iterator[None]) -> None:
    deadline = monotonic() + CLOSE_S
    for _ in slices:
        if monotonic() > deadline:
            break
