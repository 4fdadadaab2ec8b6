"""Adjusts the number of workers to the backlog, for a pool that was started with `-n MIN:MAX`."""

from collections.abc import Callable, Collection, Iterator
from functools import partial
from math import ceil
from typing import NamedTuple

from batchq.master.group import Group
from batchq.master.tasks.base import Access, Sliced
from batchq.system import scoreboard

CHECK_S = 0.5
#: The pool shrinks after this many consecutive checks have found spare workers.
SHRINK_CHECKS = 60


class Load(NamedTuple):
    """The work at one check. Both numbers are in workers, that is, jobs divided by the concurrency."""

    running: int
    #: Pending jobs for which no worker is free.
    waiting: int


class Trend(NamedTuple):
    """What a decision remembers from the earlier checks."""

    #: `Load.waiting` at the previous check.
    waiting: int = 0
    #: The number of consecutive checks that found spare workers, and the highest `Load.running` among them.
    spare_checks: int = 0
    peak: int = 0


def decide(workers: int, low: int, high: int, load: Load, trend: Trend) -> tuple[int, Trend]:
    """Return the new number of workers, and the trend for the next check.

    If jobs wait at two consecutive checks, the pool grows by as many workers as they need, but at most doubles. It
    shrinks by half of the workers that were spare in all of the last SHRINK_CHECKS checks.
    """
    if load.waiting or load.running >= workers:
        workers += min(workers, load.waiting, trend.waiting)
        trend = Trend(load.waiting)
    else:
        trend = Trend(0, trend.spare_checks + 1, max(trend.peak, load.running))
        if trend.spare_checks >= SHRINK_CHECKS:
            workers, trend = min(workers, (workers + trend.peak) // 2), Trend()
    return max(low, min(high, workers)), trend


class Autoscaler(Sliced):
    """Measures the load and passes the decision to `resize`. `queues` returns the queues that may have jobs."""

    runs_while_stopping = False

    def __init__(
        self,
        access: Access,
        group: Group,
        queues: Callable[[], Collection[str]],
        resize: Callable[[int], None],
    ) -> None:
        super().__init__(CHECK_S)
        self._access = access
        self._group = group
        self._queues = queues
        self._resize = resize
        self._bounds = group.settings.process_bounds
        self._concurrency = group.settings.concurrency
        self._trend = Trend()
        #: The last size for which all workers were forked, and the pids of those that are still booting.
        self._size = 0
        self._awaited: set[int] = set()

    def slices(self) -> Iterator[None]:
        # The previous change, or a reload, has to take effect first.
        if self._is_growing() or any(child.is_old and not child.is_leaving for child in self._group):
            return
        waiting = 0
        if self._is_saturated():
            for queue in list(self._queues()):
                waiting += self._access.attempt(partial(self._count_waiting, queue), queue) or 0
                yield
        running = sum(max(1, len(child.runs())) for child in self._group.in_state(scoreboard.BUSY))
        # Each replacement is about to take its share of the waiting jobs.
        booting = len(self._group.in_state(scoreboard.BOOTING))
        load = Load(
            running=ceil(running / self._concurrency) + booting,
            waiting=max(0, ceil(waiting / self._concurrency) - booting),
        )
        workers, self._trend = decide(self._group.want, *self._bounds, load, self._trend)
        self._resize(workers)

    def _count_waiting(self, queue: str) -> int:
        # Jobs that wait for a limit or for their sequence are delayed, so they are not counted.
        [levels] = self._access.store.levels([queue])
        return 0 if levels.is_paused else levels.pending

    def _is_growing(self) -> bool:
        """Whether the workers of the last change are still booting. Later replacements count only if boots fail."""
        group = self._group
        booting = {child.pid for child in group.in_state(scoreboard.BOOTING)}
        if group.want != self._size or group.boot_failures:
            self._awaited = booting
        else:
            self._awaited &= booting
        if len(group) >= group.want:
            self._size = group.want
        return bool(self._awaited)

    def _is_saturated(self) -> bool:
        occupied = self._group.in_state(scoreboard.BUSY, scoreboard.BOOTING)
        return sum(not child.retiring for child in occupied) >= self._group.want
