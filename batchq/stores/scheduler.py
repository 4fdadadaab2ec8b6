"""Enqueues the ticks of schedules, for masters and the test harness.

Every master proposes each tick as a compare-and-swap of the schedule's record, so exactly one succeeds. The others
receive the new record and plan from it. The same happens after a lost reply or an operator's change.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable
from typing import NamedTuple

from batchq import log
from batchq.core.schedule import DELETE_MS, REFRESH_MS, Change, Changed, Record, Schedule, parse_record
from batchq.core.store import Store
from batchq.lifecycle import Word

#: How many schedules one call handles, so that the master's loop stays responsive.
PER_CALL = 250
#: If the store's clock is set back by more than this, ticks repeat. Otherwise schedules wait for it to catch up.
CLOCK_RESET_MS = 3_600_000


class _Proposal(NamedTuple):
    change: Change
    tick_ms: int = 0
    missed: int = 0
    overlapped: bool = False


class _Entry:
    """One schedule, and its record as this process last saw it."""

    def __init__(self, schedule: Schedule, refresh_ms: int) -> None:
        self.schedule = schedule
        self._refresh_ms = refresh_ms
        self._stored = b""
        self._record = Record()
        #: Kept here because masters with different timings overwrite the stored value during a deployment.
        self._since_ms: int | None = None
        self._is_declared = False
        self._is_blocked = False
        self._prepared: _Proposal | None = None

    def _next_tick(self) -> int:
        return self.schedule.timing.next_after(max(self._record.through_ms, self._since_ms or 0))

    def due_ms(self) -> int:
        """When `propose` next has something to do."""
        return min(self._next_tick(), self._record.seen_ms + self._refresh_ms) if self._is_declared else 0

    def prepare(self) -> int:
        """Build the next tick's proposal in advance, because many schedules may share that tick. Returns `due_ms`."""
        due_ms = self.due_ms()
        if due_ms and due_ms == self._next_tick():
            self._prepared = self._build(due_ms)
        return due_ms

    def propose(self, now_ms: int) -> _Proposal | None:
        prepared, self._prepared = self._prepared, None
        # Within this time, no later tick can be due and this one is not too late.
        valid_ms = min(self.schedule.timing.every_ms or 1000, self.schedule.max_lateness_ms or 1000)
        if prepared is not None and 0 <= now_ms - prepared.tick_ms < valid_ms:
            return prepared
        return self._build(now_ms)

    def _build(self, now_ms: int) -> _Proposal | None:
        if self._since_ms is None:
            self._since_ms = now_ms
        if max(self._record.through_ms, self._record.seen_ms, self._since_ms) > now_ms + CLOCK_RESET_MS:
            self._record, self._since_ms = self._record._replace(through_ms=now_ms, seen_ms=0), now_ms
        if self.due_ms() > now_ms:
            return None
        schedule, first_ms = self.schedule, self._next_tick()
        tick_ms, missed = schedule.timing.newest(first_ms, now_ms) if first_ms <= now_ms else (0, 0)
        is_due = bool(tick_ms) and not self._record.paused
        is_late = 0 < schedule.max_lateness_ms < now_ms - tick_ms
        missed = missed + is_late if is_due else 0
        overlapped = is_due and not is_late and self._is_blocked
        self._is_blocked = False
        record = self._record._replace(
            **schedule.timing._asdict(),
            handler=schedule.handler,
            row=schedule.row,
            priority=schedule.priority,
            overlap=schedule.overlap,
            since_ms=self._since_ms,
            seen_ms=now_ms,
            through_ms=tick_ms or self._record.through_ms,
            missed=self._record.missed + missed,
            overlapped=self._record.overlapped + overlapped,
        )
        if is_due and not is_late and not overlapped:
            return _Proposal(record.run(schedule.name, self._stored, tick_ms), tick_ms, missed)
        return _Proposal(record.change(schedule.name, self._stored), tick_ms, missed, overlapped)

    def receive(self, proposal: _Proposal, reply: Changed) -> None:
        self._is_blocked = reply.word is Word.REFUSED
        self._stored = reply.record
        # If the store lost or damaged the record, the next proposal restores it from this copy.
        if (record := parse_record(reply.record)) is not None:
            self._record = record
            if not self._is_declared and record.timing == self.schedule.timing:
                self._since_ms = record.since_ms
        if reply.word is not Word.OK:
            return
        self._is_declared = True
        queue, name = self.schedule.queue, self.schedule.name
        if proposal.missed:
            log.event("warning", "ticks_missed", queue=queue, schedule=name, ticks=proposal.missed)
        if proposal.overlapped:
            log.event("info", "tick_overlapped", queue=queue, schedule=name, job=self._record.last_job)
        if (job := proposal.change.job) is not None:
            log.event("debug", "scheduled", queue=queue, schedule=name, job=job.id, tick_ms=proposal.tick_ms)


class Scheduler:
    """The schedules of one queue."""

    def __init__(self, store: Store, queue: str, schedules: Iterable[Schedule], refresh_ms: int = REFRESH_MS) -> None:
        self._store = store
        self.queue = queue
        self._entries = [_Entry(schedule, refresh_ms) for schedule in schedules]
        #: A heap of (due time, whether it was just handled, index into the entries).
        self._due: list[tuple[int, bool, int]] = []
        self._now_ms = 0

    def run(self) -> int:
        """Handle schedules that are due. Return the milliseconds from the start of this call until the next one."""
        now_ms = self._store.now_ms()
        if not self._due or now_ms < self._now_ms:
            self._due = [(0, False, index) for index in range(len(self._entries))]
        self._now_ms = now_ms
        due: list[int] = []
        while self._due and self._due[0][0] <= now_ms and len(due) < PER_CALL:
            due.append(heapq.heappop(self._due)[2])
        proposals: dict[int, _Proposal] = {}
        try:
            proposals = {index: one for index in due if (one := self._entries[index].propose(now_ms))}
            if proposals:
                replies = self._store.schedule(self.queue, [proposal.change for proposal in proposals.values()])
                for (index, proposal), reply in zip(proposals.items(), replies, strict=True):
                    self._entries[index].receive(proposal, reply)
        finally:
            for index in due:
                # Prepare the next tick only after the other due schedules have had their turn.
                handled = index in proposals
                heapq.heappush(self._due, (now_ms if handled else self._entries[index].prepare(), handled, index))
        return max(0, self._due[0][0] - now_ms)


def schedulers(store: Store, schedules: Iterable[Schedule], refresh_ms: int = REFRESH_MS) -> list[Scheduler]:
    """Return one Scheduler per queue."""
    by_queue: dict[str, list[Schedule]] = {}
    for schedule in schedules:
        by_queue.setdefault(schedule.queue, []).append(schedule)
    return [Scheduler(store, queue, some, refresh_ms) for queue, some in by_queue.items()]


def delete_abandoned(store: Store, queue: str) -> None:
    """Delete the records that are damaged, or that no master has declared for DELETE_MS."""
    cutoff_ms = store.now_ms() - DELETE_MS
    changes = [
        Change(name, data, b"")
        for name, data in store.schedules(queue).items()
        if (parse_record(data) or Record()).seen_ms < cutoff_ms
    ]
    if changes:
        store.schedule(queue, changes)
