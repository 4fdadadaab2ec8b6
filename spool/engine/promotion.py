"""A master's periodic work on a queue: promotes due jobs, checks limiters and deletes expired bookkeeping."""

from batchq.core.storage.store import RetentionPeriods
from batchq.job import Promoted
from batchq.spool.engine import (
    batches,
    damage,
    deadlines,
    delayed,
    expiry,
    finish,
    limiter,
    permits,
    records,
    review,
    unique,
)
from batchq.spool.engine.database import Database, QueueTransaction
from batchq.spool.engine.schema import COMPLETED, DELAYED, sql

#: The most limiters to check, and the most rows to delete from one table, in one call.
_CHECK_LIMIT, _DELETE_LIMIT = 500, 1000

_FORGET_IDS = sql(
    "DELETE FROM gone WHERE queue=?1 AND id IN "
    "(SELECT id FROM gone WHERE queue=?1 AND until<=?2 ORDER BY until LIMIT ?3)"
)
_PROBE = sql(
    f"SELECT n_pending AND NOT paused,({delayed.EARLIEST}),"
    f"EXISTS(SELECT 1 FROM job WHERE state={DELAYED} AND queue=?1 AND at>={records.MAX_NUMBER}) "
    "OR EXISTS(SELECT 1 FROM deadline WHERE queue=?1 AND at<=?2) "
    "OR EXISTS(SELECT 1 FROM gone WHERE queue=?1 AND until<=?2) "
    f"OR EXISTS(SELECT 1 FROM job WHERE state={COMPLETED} AND queue=?1 AND at<=?2) "
    "OR EXISTS(SELECT 1 FROM visit WHERE queue=?1 AND at<=?2) "
    "OR EXISTS(SELECT 1 FROM limit_override WHERE queue=?1 AND until<=?2) "
    "OR EXISTS(SELECT 1 FROM batch WHERE queue=?1 AND ended BETWEEN ?5 AND ?2-?3) "
    "OR EXISTS(SELECT 1 FROM batch_lease WHERE queue=?1 AND until<=?2) "
    "OR EXISTS(SELECT 1 FROM import_page WHERE queue=?1 AND page=0 AND at BETWEEN ?5 AND ?2-?3) "
    "OR EXISTS(SELECT 1 FROM debounced WHERE queue=?1 AND called<=?2-?4) "
    "FROM tally WHERE queue=?1"
)


def promote_due(tx: QueueTransaction, limit: int) -> int:
    """Move due jobs to the back of the queue, and return their number. A limiter's waiters are left to the limiter."""
    due = delayed.due(tx, limit)
    if due and permits.any_exist(tx):
        due = limiter.postpone_waiting(tx, due)
    delayed.promote(tx, [seq for seq, _ in due])
    limiter.update(tx)
    return len(due)


def probe(
    database: Database, queue: str, retention: RetentionPeriods, last_review: review.Review, cursor: expiry.ExpiryCursor
) -> Promoted | None:
    """Without the write lock, do a `promote` that would change nothing. Otherwise return None."""
    now_us = database.clock.now_us()
    since_ms = cursor.at(now_us // 1000 - retention.batch_keep_ms).since_ms
    rows = database.query(_PROBE, (queue, now_us // 1000, retention.batch_keep_ms, retention.remember_ms, since_ms))
    is_ready, due_ms, has_work = rows[0] if rows else (False, None, False)
    if has_work or (due_ms is not None and due_ms <= now_us // 1000):
        return None
    if due_ms is not None and review.has_work(database, queue, last_review, now_us // 1000):
        return None
    if is_ready:
        database.notify("wake", queue)
    return Promoted(0, None if due_ms is None else due_ms - now_us / 1000)


def promote(
    tx: QueueTransaction,
    limit: int,
    retention: RetentionPeriods,
    last_review: review.Review,
    cursor: expiry.ExpiryCursor,
) -> tuple[Promoted, review.Review, expiry.ExpiryCursor]:
    damage.bury_never_due(tx)
    tx.db.execute(_FORGET_IDS, (tx.queue, tx.now, _DELETE_LIMIT))
    unique.forget_starts(tx, tx.now - retention.remember_ms, _DELETE_LIMIT)
    cursor = expiry.delete_records(tx, cursor, tx.now - retention.batch_keep_ms)
    retained = records.past_retention(tx, _DELETE_LIMIT)
    held = set(batches.hold_results(tx, [job.id for job in retained if job.batch], retention))
    retained = [job for job in retained if job.id not in held]
    tx.counters["n_completed"] -= len(retained)
    finish.delete(tx, retained, retention)
    limiter.end_overrides(tx, _CHECK_LIMIT)
    limiter.sweep(tx, _CHECK_LIMIT)
    moved = promote_due(tx, limit)
    names, last_review = review.next_limiters(tx, last_review)
    limiter.look_for_changes(tx, names)
    moved += tx.woken
    # This also replaces a notification that was lost with the worker that took it.
    tx.notify_if_ready = True
    due_ms = delayed.earliest_ms(tx)
    next_in_ms = None if due_ms is None else due_ms - tx.now_us / 1000
    return Promoted(moved, next_in_ms, deadlines.overdue(tx), batches.abandoned(tx)), last_review, cursor
