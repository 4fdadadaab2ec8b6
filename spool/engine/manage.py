"""Administrative operations: cancel, requeue, purge, pause and resume."""

from __future__ import annotations

from collections.abc import Sequence

from batchq.core.store import Limits
from batchq.lifecycle import State, Word
from batchq.spool.engine import batches
from batchq.spool.engine.database import QueueTransaction
from batchq.spool.engine.rows import COLUMNS, JobRecord, StateChanges, note, remove
from batchq.spool.engine.schema import COUNTS, STATE_OF, sql

_FIND = sql(f"SELECT state,{COLUMNS} FROM job WHERE queue=? AND id=?")
_CANCEL = sql("UPDATE job SET cancel=1 WHERE seq=?")

#: What may be purged: active jobs are their holder's, cancel them.
_PURGED = (State.PENDING, State.DELAYED, State.COMPLETED, State.DEAD)


def _find(tx: QueueTransaction, job_id: str) -> tuple[State, JobRecord] | None:
    row = tx.db.execute(_FIND, (tx.queue, job_id)).fetchone()
    return None if row is None or row[0] not in STATE_OF else (STATE_OF[row[0]], JobRecord._make(row[1:]))


def cancel(tx: QueueTransaction, ids: Sequence[str], limits: Limits) -> list[Word]:
    words = [_cancel(tx, job_id, limits) for job_id in ids]
    batches.write(tx)
    return words


def _cancel(tx: QueueTransaction, job_id: str, limits: Limits) -> Word:
    match _find(tx, job_id):
        case None:
            return Word.UNKNOWN
        case (State.ACTIVE, record):
            tx.db.execute(_CANCEL, (record.seq,))
            return Word.MARKED
        case (State.PENDING | State.DELAYED as state, record):
            remove(tx, [record], limits.remember_ms)
            tx.n[COUNTS[state]] -= 1
            tx.n["cancelled"] += 1
            batches.count(tx, record.batch, "", "cancelled")
            return Word.CANCELLED
        case _:
            return Word.FINISHED


def requeue(tx: QueueTransaction, ids: Sequence[str]) -> list[Word]:
    changes = StateChanges(tx)
    words: list[Word] = []
    seen: set[int] = set()
    for job_id in ids:
        found = _find(tx, job_id)
        if found is None:
            words.append(Word.UNKNOWN)
            continue
        state, record = found
        if state not in (State.DEAD, State.COMPLETED) or record.seq in seen:
            words.append(Word.REFUSED)
            continue
        seen.add(record.seq)
        # The token keeps counting; what was spent is forgiven, what went wrong can still be read.
        changes.pending(record._replace(forgiven=record.attempts, crashes=0, lost=0), note(tx, record))
        tx.n[COUNTS[state]] -= 1
        tx.n["requeued"] += 1
        batches.count(tx, record.batch, state.value, "")
        words.append(Word.OK)
    changes.write()
    batches.write(tx)
    return words


def purge(tx: QueueTransaction, state: State, ids: Sequence[str], limits: Limits) -> int:
    if state not in _PURGED:
        return 0
    found = {}
    for job_id in ids:
        match _find(tx, job_id):
            case (stands, record) if stands is state:
                found[record.seq] = record
    remove(tx, list(found.values()), limits.remember_ms)
    tx.n[COUNTS[state]] -= len(found)
    if state in (State.PENDING, State.DELAYED):
        tx.n["purged"] += len(found)
        for record in found.values():
            batches.count(tx, record.batch, "", "cancelled")
        batches.write(tx)
    return len(found)


def pause(tx: QueueTransaction) -> None:
    tx.n["paused"] = 1


def resume(tx: QueueTransaction) -> None:
    tx.n["paused"] = 0
    tx.ready = True
