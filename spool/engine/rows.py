"""Helpers that read, update and delete job records."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Any, NamedTuple

from batchq.core.clock import MAX_FIRE_MS, fire_ms
from batchq.job import ERRORS_KEPT, Claim
from batchq.lifecycle import State
from batchq.spool.engine import damage, policy
from batchq.spool.engine.checkpoints import delete_checkpoints
from batchq.spool.engine.database import QueueTransaction
from batchq.spool.engine.limiter import gone
from batchq.spool.engine.schema import COUNTS, STATE, sql


class JobRecord(NamedTuple):
    """A row without what is only carried along."""

    seq: int
    id: str
    attempts: int
    forgiven: int
    crashes: int
    lost: int
    cancel: int
    given: int
    noted: int
    rank: int
    place: int
    #: Active: since when it was ready.
    at: int
    #: The batch that it is in.
    batch: str | None

    def claim(self, queue: str, row: bytes = b"") -> Claim:
        return Claim(queue, self.id, self.attempts, row, self.forgiven, self.crashes, self.lost)


#: The columns of a JobRecord.
COLUMNS = ",".join(JobRecord._fields)

_HELD = sql(f"SELECT {COLUMNS},{damage.VALID} FROM job WHERE state=2 AND queue=? AND owner=?")
_ROW = sql("SELECT CAST(row AS BLOB) FROM job WHERE seq=?")
_PUT = sql("UPDATE job SET state=?,place=?,at=?,forgiven=?,crashes=?,lost=?,cancel=?,noted=?,owner=NULL WHERE seq=?")
_DELETE = sql("DELETE FROM job WHERE seq=?")
_ERRORS = sql("SELECT CAST(errors AS BLOB) FROM note WHERE seq=?")
_NOTE = sql(
    "INSERT INTO note(seq,reason,errors,result) VALUES(?,?,?,?) "
    "ON CONFLICT(seq) DO UPDATE SET reason=excluded.reason,errors=excluded.errors,result=excluded.result"
)
_UNNOTE = sql("DELETE FROM note WHERE seq=?")
_REMEMBER = sql(
    "INSERT INTO gone(queue,id,until) VALUES(?,?,?) ON CONFLICT(queue,id) DO UPDATE SET until=excluded.until"
)
_LEASE = sql("SELECT until FROM lease WHERE queue=? AND worker=?")
_EARLIEST = sql(f"SELECT at FROM job WHERE state=1 AND queue=? AND at<{damage.MAX_NUMBER} ORDER BY at,place LIMIT 1")


def held(tx: QueueTransaction, worker: str) -> dict[str, JobRecord]:
    """What a worker holds, by id, in the order of the claims. Damaged jobs are buried and left out."""
    found = tx.db.execute(_HELD, (tx.queue, worker)).fetchall()
    rows = [JobRecord._make(row[:-1]) for row in found if row[-1]]
    if len(rows) < len(found):
        damage.bury(tx, [row[0] for row in found if not row[-1]])
    rows.sort(key=lambda s: (s.rank, s.place))
    return {record.id: record for record in rows}


def row_of(tx: QueueTransaction, record: JobRecord) -> bytes:
    [[row]] = tx.db.execute(_ROW, (record.seq,))
    return bytes(row)


def lease_of(tx: QueueTransaction, worker: str) -> int | None:
    """The end of a worker's lease in ms, 0 where it is sealed, None where there is none."""
    row = tx.db.execute(_LEASE, (tx.queue, worker)).fetchone()
    return None if row is None else int(row[0])


def earliest(tx: QueueTransaction) -> int | None:
    """The next fire-time."""
    row = tx.db.execute(_EARLIEST, (tx.queue,)).fetchone()
    return None if row is None else int(row[0])


def note(tx: QueueTransaction, record: JobRecord, *, error: bytes = b"", reason: str = "", result: bytes = b"") -> int:
    """Writes down what an attempt left behind; the errors stand a line each, newest first. Answers `noted`."""
    if not (record.noted or error or reason or result):
        return 0
    lines = [error] if error else []
    if record.noted:
        for [errors] in tx.db.execute(_ERRORS, (record.seq,)):
            lines += [line for line in errors.split(b"\n") if line]
    tx.db.execute(_NOTE, (record.seq, reason, b"\n".join(lines[:ERRORS_KEPT]), result))
    return 1


def remember(tx: QueueTransaction, ids: Iterable[str], remember_ms: int) -> None:
    """Ids given by callers whose jobs end now: they stay known for a while."""
    until = tx.now + remember_ms
    tx.db.executemany(_REMEMBER, [(tx.queue, job_id, until) for job_id in ids])


def delete(tx: QueueTransaction, rows: Iterable[tuple[str, int, int]]) -> None:
    """Takes rows away, given as (id, seq, noted), their notes, and what they left at gates."""
    rows = list(rows)
    tx.db.executemany(_DELETE, [(seq,) for _, seq, _ in rows])
    if notes := [(seq,) for _, seq, noted in rows if noted]:
        tx.db.executemany(_UNNOTE, notes)
    delete_related(tx, [id for id, _, _ in rows])


def delete_related(tx: QueueTransaction, ids: Collection[str]) -> None:
    """Delete what other tables hold under the ids of deleted jobs."""
    gone(tx, ids)
    delete_checkpoints(tx, ids)
    policy.unindex(tx, ids)


def remove(tx: QueueTransaction, records: Sequence[JobRecord], remember_ms: int) -> None:
    """The end of some jobs: their rows go, ids that callers gave are remembered."""
    delete(tx, ((s.id, s.seq, s.noted) for s in records))
    if given := [s.id for s in records if s.given]:
        remember(tx, given, remember_ms)


class StateChanges:
    """Rows that go to another state, gathered and written as one batch. Keeps the counts of the states they go to."""

    def __init__(self, tx: QueueTransaction) -> None:
        self._tx = tx
        self._rows: list[tuple[Any, ...]] = []
        self._first_fire: int | None = None
        self._ended: list[str] = []

    def _add(self, state: State, place: int, at: int, s: JobRecord, cancel: int, noted: int) -> None:
        self._tx.n[COUNTS[state]] += 1
        self._rows.append((STATE[state], place, at, s.forgiven, s.crashes, s.lost, cancel, noted, s.seq))

    def pending(self, record: JobRecord, noted: int) -> None:
        """At the tail of its priority."""
        self._tx.n["tail"] += 1
        self._add(State.PENDING, self._tx.n["tail"], self._tx.now, record, 0, noted)
        self._tx.ready = True

    def heads(self, records: Sequence[tuple[JobRecord, int]]) -> None:
        """At the head of their priorities, in this order: ready since they first were."""
        self._tx.n["head"] -= len(records)
        for place, (record, noted) in enumerate(records, self._tx.n["head"]):
            self._add(State.PENDING, place, record.at, record, 0, noted)
        self._tx.ready = True

    def delayed(self, record: JobRecord, delay_ms: int, noted: int) -> None:
        """Due in so many ms. An outcome must never be refused: a delay past the last fire-time ends there."""
        fire = min(fire_ms(self._tx.now_us, max(0, delay_ms)), MAX_FIRE_MS)
        if self._first_fire is None or fire < self._first_fire:
            self._first_fire = fire
        self._tx.n["tail"] += 1
        self._add(State.DELAYED, self._tx.n["tail"], fire, record, 0, noted)

    def dead(self, record: JobRecord, noted: int) -> None:
        self._tx.n["dead"] += 1
        self._ended.append(record.id)
        self._add(State.DEAD, record.place, self._tx.now, record, 0, noted)

    def completed(self, record: JobRecord, keep_ms: int, noted: int) -> None:
        self._ended.append(record.id)
        self._add(State.COMPLETED, record.place, self._tx.now + keep_ms, record, 0, noted)

    def write(self) -> None:
        if self._first_fire is not None:
            before = earliest(self._tx)
            self._tx.timer |= before is None or self._first_fire < before
        if self._rows:
            self._tx.db.executemany(_PUT, self._rows)
        if self._ended:
            policy.unindex(self._tx, self._ended)
