"""Runs the app's schedules from the master's loop."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from batchq.core.clock import monotonic
from batchq.core.schedule import Schedule
from batchq.core.store import Store
from batchq.master.maintenance import Maintenance
from batchq.stores.scheduler import Scheduler, delete_abandoned, schedulers

#: The store's clock is read at least this often, in case it jumps or this host was suspended.
MAX_WAIT_S = 5.0
RETRY_S = 0.5
FIRST_CLEANUP_S, CLEANUP_S = 300.0, 3600.0


class ScheduleTimers:
    def __init__(self, store: Store, maintenance: Maintenance, schedules: Iterable[Schedule]) -> None:
        self._store = store
        self._attempt = maintenance.attempt
        self._due_at = dict.fromkeys(schedulers(store, schedules), 0.0)
        self._cleanup_at = monotonic() + FIRST_CLEANUP_S

    def wait_s(self) -> float:
        """Seconds until `run_due` has something to do."""
        return min([self._cleanup_at, *self._due_at.values()]) - monotonic()

    def run_due(self) -> None:
        now = monotonic()
        for scheduler, due_at in self._due_at.items():
            if due_at <= now:
                self._due_at[scheduler] = now + RETRY_S
                self._attempt(partial(self._run, scheduler), scheduler.queue)
        if self._cleanup_at <= now:
            self._cleanup_at = now + CLEANUP_S
            self._attempt(self._clean_up)

    def _run(self, scheduler: Scheduler) -> None:
        began = monotonic()
        self._due_at[scheduler] = began + min(MAX_WAIT_S, scheduler.run() / 1000)

    def _clean_up(self) -> None:
        for queue in self._store.scheduled_queues():
            self._attempt(partial(delete_abandoned, self._store, queue), queue)
