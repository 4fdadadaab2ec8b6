"""Reads and writes the columns of the `job` table, and the errors and results in `note`."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import starmap
from typing import Any, Final

from batchq.core.formats.record import HEAD_BYTES, PolicyRow
from batchq.core.formats.states import State
from batchq.job import ERRORS_KEPT
from batchq.spool.engine.database import QueueTransaction
from batchq.spool.engine.schema import ACTIVE, COMPLETED, STATE_OF, sql

#: Every valid number is below this. SQLite accepts any type in any column, and sorts text and blobs above numbers.
MAX_NUMBER: Final = 2**63 - 2**32
NUMBERS: Final = ("rank", "place", "at", "attempts", "forgiven", "crashes", "lost", "cancel", "given", "noted")
#: SQL condition for a job with valid column types. max() finds text and blobs and the sum finds floats, which is
#: cheaper than one typeof() per column.
VALID: Final = (
    f"(max({','.join(NUMBERS)})<{MAX_NUMBER} AND typeof({'+'.join(NUMBERS)})='integer' AND typeof(id)='text')"
)
#: SQL expression for a job's error history, or NULL.
HISTORY: Final = "CASE WHEN noted THEN (SELECT CAST(errors AS BLOB) FROM note WHERE note.seq=job.seq) END"


@dataclass(slots=True)
class JobColumns:
    """The columns that are needed to end a job. FORMAT.md describes them."""

    id: str
    seq: int
    attempts: int
    given: int
    noted: int
    batch: str | None


@dataclass(slots=True)
class JobRecord(JobColumns):
    """A job without its arguments."""

    forgiven: int
    crashes: int
    lost: int
    cancel: int
    at: int
    #: The start of the row.
    head: bytes

    def policy(self) -> PolicyRow | None:
        """Return the job's policy for reading. The rest of the row may be cut off."""
        return PolicyRow.parse(self.head)


_REF = "id,seq,attempts,given,noted,batch"
_RECORD = f"{_REF},forgiven,crashes,lost,cancel,at,coalesce(substr(CAST(row AS BLOB),1,{2 * HEAD_BYTES}),x'')"
_HELD_REFS = sql(f"SELECT {_REF} FROM job WHERE state={ACTIVE} AND queue=? AND owner=?")
_HELD = sql(f"SELECT {VALID},rank,place,{_RECORD} FROM job WHERE state={ACTIVE} AND queue=? AND owner=?")
_FIND = sql(f"SELECT state,{_RECORD} FROM job WHERE queue=? AND id=?")
_EXPIRED = sql(f"SELECT {_REF} FROM job WHERE state={COMPLETED} AND queue=? AND at<=? ORDER BY at LIMIT ?")
_INSERT = sql("INSERT INTO job(queue,id,state,rank,place,at,given,row,batch) VALUES(?,?,?,?,?,?,?,?,nullif(?,''))")
_ROW = sql("SELECT CAST(row AS BLOB) FROM job WHERE seq=?")
_REPLACE_ROW = sql("UPDATE job SET row=? WHERE seq=?")
_SET_TIME = sql("UPDATE job SET at=?2 WHERE seq=?1")
_SAVE_ATTEMPTS = sql("UPDATE job SET attempts=?,forgiven=?,crashes=?,lost=?,noted=? WHERE seq=?")
_ERRORS = sql("SELECT CAST(errors AS BLOB) FROM note WHERE seq=?")
_SAVE_NOTE = sql("INSERT OR REPLACE INTO note(seq,reason,errors,result) VALUES(?,?,?,?)")

#: A job to insert: its id, priority, due or ready time, whether the caller gave the id, its row and its batch or "".
NewRecord = tuple[str, int, int, int, bytes, str]


def held_refs(tx: QueueTransaction, worker: str) -> list[JobColumns]:
    """Return a worker's jobs. This costs a third of `held`."""
    return list(starmap(JobColumns, tx.db.execute(_HELD_REFS, (tx.queue, worker))))


def held(tx: QueueTransaction, worker: str) -> tuple[list[JobRecord], list[int]]:
    """Return a worker's valid jobs in claim order, and the row ids of its damaged ones."""
    rows = tx.db.execute(_HELD, (tx.queue, worker)).fetchall()
    valid = sorted((row for row in rows if row[0]), key=lambda row: row[1:3])
    damaged = [JobRecord(*row[3:]).seq for row in rows if not row[0]]
    return [JobRecord(*row[3:]) for row in valid], damaged


def find(tx: QueueTransaction, job_id: str) -> tuple[State, JobRecord] | None:
    row = tx.db.execute(_FIND, (tx.queue, job_id)).fetchone()
    return None if row is None or row[0] not in STATE_OF else (STATE_OF[row[0]], JobRecord(*row[1:]))


def past_retention(tx: QueueTransaction, limit: int) -> list[JobColumns]:
    return list(starmap(JobColumns, tx.db.execute(_EXPIRED, (tx.queue, tx.now, limit))))


def insert(tx: QueueTransaction, state: int, jobs: Sequence[NewRecord]) -> None:
    """Write new jobs, with positions behind all others. Only `ready` and `delayed` call this."""
    queue, first = tx.queue, tx.counters["tail"] + 1
    tx.counters["tail"] += len(jobs)
    rows = [
        # The sqlite3 module binds an int much faster than a bool or None.
        (queue, job_id, state, -priority, position, at, +given, row, batch)
        for position, (job_id, priority, at, given, row, batch) in enumerate(jobs, first)
    ]
    tx.db.executemany(_INSERT, rows)


def read_row(tx: QueueTransaction, job: JobColumns) -> bytes:
    [[row]] = tx.db.execute(_ROW, (job.seq,))
    return bytes(row)


def replace_row(tx: QueueTransaction, job: JobColumns, row: bytes) -> None:
    tx.db.execute(_REPLACE_ROW, (row, job.seq))


def set_ready_times(tx: QueueTransaction, jobs: Iterable[tuple[int, int]]) -> None:
    """Take the row id and the ready time of jobs that are about to become pending."""
    tx.db.executemany(_SET_TIME, jobs)


def save_attempts(tx: QueueTransaction, jobs: Iterable[JobRecord]) -> None:
    rows = [(job.attempts, job.forgiven, job.crashes, job.lost, job.noted, job.seq) for job in jobs]
    tx.db.executemany(_SAVE_ATTEMPTS, rows)


def save_note(
    tx: QueueTransaction, job: JobColumns, *, error: bytes = b"", reason: str = "", result: bytes = b""
) -> None:
    """Add to a job's error history, and replace its dead reason and result. The caller then stores `job.noted`."""
    if job.noted or error or reason or result:
        [earlier] = (job.noted and tx.db.execute(_ERRORS, (job.seq,)).fetchone()) or [b""]
        lines = [line for line in (*error.split(b"\n"), *earlier.split(b"\n")) if line]
        tx.db.execute(_SAVE_NOTE, (job.seq, reason, b"\n".join(lines[:ERRORS_KEPT]), result))
        job.noted = 1


def last_error(tx: QueueTransaction, seq: int) -> bytes:
    row = tx.db.execute(_ERRORS, (seq,)).fetchone()
    return bytes(row[0]).partition(b"\n")[0] if row else b""


class ListStatement:
    """A statement about many values, run for a group at a time. `?1` is the queue and `{}` the list of values."""

    def __init__(self, template: str) -> None:
        self._by_size = {size: sql(template.format(",".join(f"?{n + 2}" for n in range(size)))) for size in (32, 8, 1)}

    def __call__(self, tx: QueueTransaction, values: Sequence[object]) -> list[Any]:
        rows, start = [], 0
        for size, statement in self._by_size.items():
            while start + size <= len(values):
                rows += tx.db.execute(statement, (tx.queue, *values[start : start + size])).fetchall()
                start += size
        return rows
