"""The master's tasks that enqueue the ticks of schedules, and delete abandoned schedules."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial
from math import inf

from batchq.core.clock import monotonic
from batchq.core.schedule import Schedule
from batchq.features.schedules.scheduler import delete_abandoned, schedulers
from batchq.master.tasks import Access, Sliced

#: Schedules read the store's clock at least this often, in case it jumps or this host was suspended.
MAX_SCHEDULE_WAIT_S = 5.0
SCHEDULE_RETRY_S = 0.5
FIRST_CLEANUP_S, CLEANUP_S = 300.0, 3600.0


class Schedules(Sliced):
    """Enqueues the ticks of the app's schedules."""

    runs_while_stopping = False

    def __init__(self, access: Access, schedules: Iterable[Schedule]) -> None:
        super().__init__(inf)
        self._access = access
        self._due_at = dict.fromkeys(schedulers(access.store, schedules), 0.0)

    def steps(self) -> Iterator[None]:
        for scheduler, due_at in self._due_at.items():
            if due_at <= (began := monotonic()):
                wait_ms = self._access.attempt(scheduler.run, scheduler.queue)
                wait_s = SCHEDULE_RETRY_S if wait_ms is None else min(MAX_SCHEDULE_WAIT_S, wait_ms / 1000)
                self._due_at[scheduler] = began + wait_s
                yield
        self.start_in(min(self._due_at.values(), default=inf) - monotonic())


class ScheduleCleanup(Sliced):
    """Deletes the records of schedules that no app declares any more."""

    runs_while_stopping = False

    def __init__(self, access: Access) -> None:
        super().__init__(CLEANUP_S, first_in_s=FIRST_CLEANUP_S)
        self._access = access

    def steps(self) -> Iterator[None]:
        store = self._access.store
        for queue in self._access.attempt(store.scheduled_queues) or ():
            yield self._access.attempt(partial(delete_abandoned, store, queue), queue)
