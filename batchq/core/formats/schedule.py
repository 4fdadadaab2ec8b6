"""A schedule's definition and its stored state. Both are plain data, so a master needs none of the app's code."""

from collections.abc import Iterable
from contextlib import suppress
from hashlib import sha256
from typing import NamedTuple

from batchq.core.formats.record import MAX_DISPLAY_MS, with_fields
from batchq.core.formats.states import ResultCode
from batchq.core.util.json import orjson
from batchq.core.util.timing import Timing
from batchq.errors import ConfigError
from batchq.job import ID, PRIORITY_MAX, NewJob

#: Masters rewrite a record at least this often, to show that the app still declares the schedule.
REFRESH_MS = 30_000
#: The age at which a record is listed as inactive, and the age at which it is deleted.
INACTIVE_MS, DELETE_MS = 3 * REFRESH_MS, 7 * 86_400_000
#: Used in place of a queue for the records that say which queue has each stored schedule. No queue can have this name.
DIRECTORY = "_schedules"
#: A missing stored record reads as this prefix and a token that every deletion in its queue replaces. A delayed
#: duplicate of a creation therefore never matches again, although nothing remains of the deleted schedule.
MISSING = b"-"
#: What the computation of a tick raises if the record is damaged, or this host lacks its time zone.
TIMING_ERRORS = (ConfigError, ValueError, OverflowError, OSError)
#: Starts the job ids of a stored schedule's ticks. No declared name has a plus sign, so the two kinds share no id.
STORED_PREFIX = "stored+"


class Schedule(NamedTuple):
    """What `app.schedule` declares or `app.save_schedule` stores."""

    name: str
    queue: str
    timing: Timing
    handler: str
    #: The serialized job, without the tick.
    row: str
    priority: int = 0
    overlap: bool = True
    #: A tick that is later than this is skipped. 0 means no limit.
    max_lateness_ms: int = 0
    #: Every run is delayed by the same offset, which is below this.
    spread_ms: int = 0
    #: False for a declared schedule whose runs are expected to outlast a tick.
    logs_overlaps: bool = True


def tick_job_id(name: str, tick_ms: int) -> str:
    """Return the id of a tick's job, which is the same on every master and after the store has lost data."""
    job_id = f"{name}@{tick_ms}"
    return job_id if ID.fullmatch(job_id) else f"{sha256(name.encode()).hexdigest()[:24]}@{tick_ms}"


def scheduled_run(row: bytes) -> tuple[str, int] | None:
    """Return the schedule's name and the tick, if this job is a scheduled run."""
    if b'"tick":' in row:
        with suppress(ValueError):
            match orjson.loads(row):
                case {"schedule": str(name), "tick": int(tick_ms)} if 0 <= tick_ms < MAX_DISPLAY_MS:
                    return name, tick_ms
    return None


def holds_up_next_run(row: bytes, until_ms: int) -> bool:
    """Whether this job's schedule would skip a tick if the job were still unfinished at that time."""
    next_ms = orjson.loads(row).get("next_run")
    return type(next_ms) is int and next_ms <= until_ms


def spread_offset_ms(name: str, since_ms: int, spread_ms: int) -> int:
    """Return the delay of a schedule's runs. Masters agree on `since_ms`, but other installations have their own."""
    return int.from_bytes(sha256(f"{name} {since_ms}".encode()).digest()) % spread_ms if spread_ms else 0


class ScheduleRecord(NamedTuple):
    """A schedule's state, with the definition of the master that wrote it last. Stored as a JSON object."""

    #: Grows with every change, so that a delayed duplicate of a change never matches again.
    revision: int = 0
    cron: str = ""
    timezone: str = "UTC"
    every_ms: int = 0
    handler: str = ""
    row: str = ""
    priority: int = 0
    overlap: bool = True
    #: When this timing was first declared. It has no earlier ticks.
    since_ms: int = 0
    #: When a master last wrote the record.
    seen_ms: int = 0
    #: Every tick up to this time has been enqueued or skipped.
    through_ms: int = 0
    paused: bool = False
    last_ms: int = 0
    last_job: str = ""
    #: The job of the last manual run, by which its caller recognizes success after a lost reply.
    manual_job: str = ""
    runs: int = 0
    missed: int = 0
    overlapped: int = 0
    # The remaining fields are optional, because 0.2.0 drops them whenever it writes the record.
    spread_ms: int = 0
    #: When the state was last copied from a record on another queue.
    moved_ms: int = 0
    #: The queue of `last_job`, if the schedule has moved since that run.
    last_queue: str = ""
    #: The workflows that the last run submitted, each as `<queue>:<id>`. Kept only if `overlap` is false.
    workflows: tuple[str, ...] = ()
    # Only stored schedules have the remaining fields.
    #: Tells the schedule from an earlier one with the same name.
    stored_id: str = ""
    max_lateness_ms: int = 0
    #: The packed `Outcomes`, which move and are deleted with the record.
    outcomes: str = ""

    @property
    def timing(self) -> Timing:
        return Timing(self.cron, self.timezone, self.every_ms)

    def definition(self, name: str, queue: str) -> Schedule:
        options = self.priority, self.overlap, self.max_lateness_ms, self.spread_ms
        return Schedule(name, queue, self.timing, self.handler, self.row, *options)

    def with_definition(self, schedule: Schedule) -> ScheduleRecord:
        return self._replace(
            **schedule.timing._asdict(),
            handler=schedule.handler,
            row=schedule.row,
            priority=schedule.priority,
            overlap=schedule.overlap,
            spread_ms=schedule.spread_ms,
            max_lateness_ms=schedule.max_lateness_ms,
        )

    def has_timing_of(self, schedule: Schedule) -> bool:
        return (self.timing, self.spread_ms) == (schedule.timing, schedule.spread_ms)

    def change(self, name: str, expected: bytes) -> ScheduleChange:
        """Return the change that stores this as the next revision."""
        fields = self._asdict()
        fields["revision"] += 1
        if not self.stored_id:
            del fields["stored_id"], fields["max_lateness_ms"], fields["outcomes"]
            return ScheduleChange(name, expected, orjson.dumps(fields))
        # If this host cannot compute the timing, the schedule is due at once, and a master computes it.
        due_ms = None if self.paused else self.next_run_ms(name, max(self.through_ms, self.since_ms)) or 0
        return ScheduleChange(name, expected, orjson.dumps(fields), is_stored=True, due_ms=due_ms)

    def next_run_ms(self, name: str, after_ms: int) -> int | None:
        """Return when the first tick after this time is due, or None if this host cannot compute the timing."""
        with suppress(*TIMING_ERRORS):
            return self.timing.next_after(after_ms) + spread_offset_ms(name, self.since_ms, self.spread_ms)
        return None

    def run(self, name: str, expected: bytes, tick_ms: int, job_id: str) -> ScheduleChange:
        """Return the change that also enqueues and counts a run."""
        fields: dict[str, object] = {"schedule": name, "tick": tick_ms, "call_id": str(self.since_ms)}
        if self.stored_id:
            fields["stored"] = True
        if not self.overlap:
            fields["next_run"] = self.next_run_ms(name, max(self.through_ms, self.since_ms))
        job = NewJob(job_id, with_fields(self.row.encode(), fields), self.priority)
        counted = self._replace(last_ms=tick_ms, last_job=job_id, last_queue="", workflows=(), runs=self.runs + 1)
        return counted.change(name, expected)._replace(job=job, after="" if self.overlap else self.last_job)

    def is_replaced_by(self, others: Iterable[ScheduleRecord]) -> bool:
        """Whether the schedule has moved from this record to one with the same name on another queue."""
        return any(self.seen_ms < max(other.moved_ms, other.seen_ms - INACTIVE_MS) for other in others)


_TYPES = list(map(type, ScheduleRecord()))
_OPTIONAL = {
    name: ScheduleRecord._field_defaults[name]
    for name in ScheduleRecord._fields[ScheduleRecord._fields.index("spread_ms") :]
}


def parse_record(data: bytes) -> ScheduleRecord | None:
    """Return None for a missing or damaged record. Unknown fields are ignored."""
    try:
        fields = _OPTIONAL | orjson.loads(data)
        fields["workflows"] = tuple(map(str, fields["workflows"]))
        record = ScheduleRecord._make(map(fields.__getitem__, ScheduleRecord._fields))
    except ValueError, LookupError, TypeError:
        return None
    if list(map(type, record)) != _TYPES or abs(record.priority) > PRIORITY_MAX:
        return None
    return record if min(record.every_ms, record.since_ms, record.through_ms, record.spread_ms) >= 0 else None


class ScheduleChange(NamedTuple):
    """A compare-and-swap of one schedule's record. Empty bytes mean no record."""

    name: str
    expected: bytes
    record: bytes
    #: Enqueued together with the change.
    job: NewJob | None = None
    #: The change is refused while the job with this id is unfinished.
    after: str = ""
    #: Change the schedule's outcomes, which are a separate record.
    of_outcomes: bool = False
    #: Change a stored schedule. No record is then written as MISSING and a token.
    is_stored: bool = False
    #: When a master must next read the stored record.
    due_ms: int | None = None

    @property
    def creates_stored(self) -> bool:
        return self.is_stored and self.expected.startswith(MISSING) and not self.record.startswith(MISSING)


class Changed(NamedTuple):
    """The result code of a change, and the record that is now stored."""

    code: ResultCode
    record: bytes
