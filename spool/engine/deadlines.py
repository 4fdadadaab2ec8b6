"""The index of unfinished jobs' deadlines. An entry may be out of date, so `expire` checks it against its job."""

from collections.abc import Iterable

from batchq.core.storage.store import MAX_JOBS
from batchq.spool.engine.database import QueueTransaction
from batchq.spool.engine.schema import sql

_ADD = sql("INSERT OR REPLACE INTO deadline(queue,id,at) VALUES(?,?,?)")
_ADD_IF_MISSING = sql("INSERT OR IGNORE INTO deadline(queue,id,at) VALUES(?,?,?)")
_IS_DUE = sql("SELECT 1 FROM deadline WHERE queue=? AND id=? AND at<=?")
_REMOVE = sql("DELETE FROM deadline WHERE queue=? AND id=?")
_OVERDUE = sql("SELECT id FROM deadline WHERE queue=? AND at<=? ORDER BY at,id LIMIT ?")


def report_at(tx: QueueTransaction, job_id: str, at_ms: int | None) -> None:
    """Set when `overdue` reports a job. None means never."""
    if at_ms is None:
        remove(tx, [job_id])
    else:
        tx.db.execute(_ADD, (tx.queue, job_id, at_ms))


def add_if_missing(tx: QueueTransaction, job_id: str, at_ms: int) -> None:
    tx.db.execute(_ADD_IF_MISSING, (tx.queue, job_id, at_ms))


def is_due(tx: QueueTransaction, job_id: str) -> bool:
    return tx.exists(_IS_DUE, job_id, tx.now)


def remove(tx: QueueTransaction, ids: Iterable[str]) -> None:
    tx.execute_each(_REMOVE, ids)


def overdue(tx: QueueTransaction) -> tuple[str, ...]:
    return tuple(job_id for (job_id,) in tx.db.execute(_OVERDUE, (tx.queue, tx.now, MAX_JOBS)))
