"""List, pause, resume and run schedules. These need only the store, not the app's code."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Any, Literal

from batchq.core.schedule import INACTIVE_MS, Record, parse_record
from batchq.core.store import Store
from batchq.errors import BatchqError, ConfigError
from batchq.job import check_queue, new_id
from batchq.lifecycle import Word


class ScheduleError(BatchqError):
    """The schedule does not exist, its name is ambiguous, or it cannot run now."""


@dataclass(frozen=True, slots=True)
class ScheduleInfo:
    """A schedule's state. Times are by the store's clock."""

    name: str
    queue: str
    #: The handler's name.
    job: str
    cron: str | None
    timezone: str | None
    every_ms: int | None
    overlap: bool
    #: `inactive` means that no running master declares the schedule.
    state: Literal["active", "paused", "inactive"]
    paused: bool
    last_ms: int | None
    last_job: str | None
    #: None unless the schedule is active.
    next_ms: int | None
    runs: int
    #: Ticks that were skipped because no master could enqueue them in time.
    missed: int
    #: Ticks that were skipped because the previous run was unfinished.
    overlapped: int

    def as_dict(self) -> dict[str, Any]:
        return asdict(self)


def list_schedules(store: Store, queue: str | None = None) -> list[ScheduleInfo]:
    """Return the schedules that masters have declared, sorted by queue and name."""
    now_ms = store.now_ms()
    return [_describe(name, where, record, now_ms) for where, name, _, record in _records(store, queue)]


def pause_schedule(store: Store, name: str, queue: str | None = None) -> None:
    """Skip the schedule's ticks until it is resumed. Raises ScheduleError."""
    _set_paused(store, name, queue, paused=True)


def resume_schedule(store: Store, name: str, queue: str | None = None) -> None:
    """Continue with the next tick. Raises ScheduleError."""
    _set_paused(store, name, queue, paused=False)


def run_schedule(store: Store, name: str, queue: str | None = None) -> str:
    """Enqueue an extra run, even if the schedule is paused, and return its job id. Raises ScheduleError."""
    job_id = new_id()
    queue, data, record = _find(store, name, queue)
    while record.manual_job != job_id:
        change = record._replace(manual_job=job_id).run(name, data, store.now_ms(), job_id)
        [(word, data)] = store.schedule(queue, [change])
        if word is Word.REFUSED:
            raise ScheduleError(
                f"Schedule {name!r} does not allow overlap, and job {record.last_job} is unfinished. "
                "Wait for that job or cancel it."
            )
        record = _require(name, data)
    return job_id


def _set_paused(store: Store, name: str, queue: str | None, *, paused: bool) -> None:
    queue, data, record = _find(store, name, queue)
    while record.paused != paused:
        record = record._replace(paused=paused, through_ms=max(record.through_ms, store.now_ms()))
        [(_, data)] = store.schedule(queue, [record.change(name, data)])
        record = _require(name, data)


def _require(name: str, data: bytes) -> Record:
    if (record := parse_record(data)) is None:
        raise ScheduleError(f"Schedule {name!r} no longer exists.")
    return record


def _records(store: Store, queue: str | None) -> Iterator[tuple[str, str, bytes, Record]]:
    for where in store.scheduled_queues() if queue is None else [check_queue(queue)]:
        for name, data in sorted(store.schedules(where).items()):
            if (record := parse_record(data)) is not None:
                yield where, name, data, record


def _find(store: Store, name: str, queue: str | None) -> tuple[str, bytes, Record]:
    found = [(where, data, record) for where, other, data, record in _records(store, queue) if other == name]
    if not found:
        raise ScheduleError(f"No schedule is named {name!r:.100}. Schedules appear once a master has loaded them.")
    # A schedule that moved to another queue leaves an inactive record behind.
    cutoff_ms = store.now_ms() - INACTIVE_MS
    found = [one for one in found if one[2].seen_ms >= cutoff_ms] or found
    if len(found) > 1:
        queues = ", ".join(where for where, _, _ in found)
        raise ScheduleError(f"Schedule {name!r} exists on several queues ({queues}). Specify the queue.")
    return found[0]


def _describe(name: str, queue: str, record: Record, now_ms: int) -> ScheduleInfo:
    is_declared = record.seen_ms >= now_ms - INACTIVE_MS
    next_ms = None
    if is_declared and not record.paused:
        # This host may not know the master's time zone.
        with suppress(ConfigError, ValueError):
            next_ms = record.timing.next_after(max(record.through_ms, record.since_ms))
    return ScheduleInfo(
        name=name,
        queue=queue,
        job=record.handler,
        cron=record.cron or None,
        timezone=record.timezone if record.cron else None,
        every_ms=record.every_ms or None,
        overlap=record.overlap,
        state="inactive" if not is_declared else "paused" if record.paused else "active",
        paused=record.paused,
        last_ms=record.last_ms or None,
        last_job=record.last_job or None,
        next_ms=next_ms,
        runs=record.runs,
        missed=record.missed,
        overlapped=record.overlapped,
    )
