"""Enqueues a call's jobs once per idempotency key, and deletes expired keys."""

from collections.abc import Sequence

from batchq.core.formats.states import ResultCode
from batchq.core.storage.store import RetentionPeriods
from batchq.job import IdempotencyKey, NewJob, Results
from batchq.spool.engine.database import Database, QueueTransaction
from batchq.spool.engine.insert import insert
from batchq.spool.engine.schema import sql

_SCAN_LIMIT = 1000

_USE = sql(
    "INSERT INTO mark(queue,lane,n,at) VALUES(?1,?2,?3,?4) "
    "ON CONFLICT(queue,lane) DO UPDATE SET n=excluded.n,at=excluded.at WHERE n<?3 OR at<=?5"
)
_SCAN = sql("SELECT lane,at FROM mark WHERE queue=? AND lane>? ORDER BY lane LIMIT ?")
_DELETE = sql("DELETE FROM mark WHERE queue=? AND lane=? AND at<=?")


def enqueue(
    tx: QueueTransaction,
    jobs: Sequence[NewJob],
    key: IdempotencyKey | None,
    retention: RetentionPeriods,
    *,
    max_pending: int = 0,
    called_us: int = 0,
) -> Results:
    """Insert the jobs, unless their idempotency key has been used.

    Raises ConfigError or QueueFull, and the caller must then roll back.
    """
    if key is not None and not _use_key(tx, key, retention.idempotency_ttl_ms):
        return Results([ResultCode.AGAIN] * len(jobs))
    return insert(tx, jobs, called_us=called_us, max_pending=max_pending)


def _use_key(tx: QueueTransaction, key: IdempotencyKey, ttl_ms: int) -> bool:
    """Record an idempotency key. Return False if it has been used."""
    return tx.db.execute(_USE, (tx.queue, key.stream_id, key.call, tx.now, tx.now - ttl_ms)).rowcount > 0


def expired_streams(database: Database, queue: str, cursor: str, retention: RetentionPeriods) -> tuple[list[str], str]:
    """Scan some streams after `cursor`, and return the expired ones and the next cursor.

    The keys have no index by time, because every enqueue would pay for it.
    """
    rows = database.query(_SCAN, (queue, cursor, _SCAN_LIMIT))
    cutoff_ms = database.clock.now_us() // 1000 - retention.idempotency_ttl_ms
    next_cursor = rows[-1][0] if len(rows) == _SCAN_LIMIT else ""
    return [stream for stream, at in rows if at <= cutoff_ms], next_cursor


def delete_streams(tx: QueueTransaction, streams: list[str], retention: RetentionPeriods) -> None:
    tx.db.executemany(_DELETE, [(tx.queue, stream, tx.now - retention.idempotency_ttl_ms) for stream in streams])
