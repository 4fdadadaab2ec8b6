"""A schedule's definition and its stored state. Both are plain data, so a master needs none of the app's code."""

from __future__ import annotations

from typing import NamedTuple

from batchq.core.json import orjson
from batchq.core.timing import Timing
from batchq.job import PRIORITY_MAX, NewJob, new_id
from batchq.lifecycle import Word

#: Masters rewrite a record at least this often, to show that the app still declares the schedule.
REFRESH_MS = 30_000
#: The age at which a record is listed as inactive, and the age at which it is deleted.
INACTIVE_MS, DELETE_MS = 3 * REFRESH_MS, 7 * 86_400_000


class Schedule(NamedTuple):
    """What `app.schedule` declares."""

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


class Record(NamedTuple):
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

    @property
    def timing(self) -> Timing:
        return Timing(self.cron, self.timezone, self.every_ms)

    def change(self, name: str, expected: bytes) -> Change:
        """Return the change that stores this as the next revision."""
        fields = self._asdict()
        fields["revision"] += 1
        return Change(name, expected, orjson.dumps(fields))

    def run(self, name: str, expected: bytes, tick_ms: int, job_id: str = "") -> Change:
        """Return the change that also enqueues and counts a run."""
        row = b'%b,"schedule":%b,"tick":%d}' % (self.row.encode()[:-1], orjson.dumps(name), tick_ms)
        job = NewJob(job_id or new_id(), row, self.priority)
        counted = self._replace(last_ms=tick_ms, last_job=job.id, runs=self.runs + 1)
        return Change(name, expected, counted.change(name, expected).record, job, "" if self.overlap else self.last_job)


_TYPES = list(map(type, Record()))


def parse_record(data: bytes) -> Record | None:
    """Return None for a missing or damaged record. Unknown fields are ignored."""
    try:
        record = Record._make(map(orjson.loads(data).__getitem__, Record._fields))
    except (ValueError, LookupError, TypeError, AttributeError):
        return None
    if list(map(type, record)) != _TYPES or abs(record.priority) > PRIORITY_MAX:
        return None
    return record if min(record.every_ms, record.since_ms, record.through_ms) >= 0 else None


class Change(NamedTuple):
    """A compare-and-swap of one schedule's record. Empty bytes mean no record."""

    name: str
    expected: bytes
    record: bytes
    #: Enqueued as pending together with the change. Only its id, row and priority are used.
    job: NewJob | None = None
    #: The change is refused while the job with this id is unfinished.
    after: str = ""


class Changed(NamedTuple):
    """The result code of a change, and the record that is now stored."""

    word: Word
    record: bytes
