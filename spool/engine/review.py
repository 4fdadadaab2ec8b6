"""Chooses the limiters that look for changed limits. lua/lib/review.lua has the same rules.

Only workers know the limits in the code. For two intervals of RECHECK_MS after a worker has started, the limiters with
waiting jobs are therefore reviewed once in each interval. Each costs a claim in front of the backlog, so a review
takes only _PER_SECOND limiters in each second. A spool has few masters, so each keeps its progress in memory.
"""

from typing import NamedTuple

from batchq.core.storage.gates import RECHECK_MS, Line
from batchq.spool.engine.database import Database, QueueTransaction
from batchq.spool.engine.schema import sql

_PER_SECOND = 100

_IS_NEEDED = sql("SELECT 1 FROM registration WHERE queue=?1 AND at>=?2 AND EXISTS(SELECT 1 FROM waiter WHERE queue=?1)")
_REGISTERED = sql("INSERT OR REPLACE INTO registration(queue,at) VALUES(?,?)")
_NEXT_LINE = sql("SELECT gate FROM waiter WHERE queue=? AND gate>=? ORDER BY gate LIMIT 1")


class Review(NamedTuple):
    """The last review of a queue."""

    began_ms: int = 0
    #: Where it continues in `waiter`, or None if it has ended.
    cursor: str | None = None
    #: The second in which it last advanced, or None if it has ended.
    second: int | None = None

    def is_recent(self, now_ms: int) -> bool:
        # The clock may have been set back.
        return abs(now_ms - self.began_ms) < RECHECK_MS


def record_worker_start(tx: QueueTransaction) -> None:
    tx.db.execute(_REGISTERED, (tx.queue, tx.now))


def has_work(database: Database, queue: str, last: Review, now_ms: int) -> bool:
    """Without the write lock, return whether a review can advance or is due."""
    if last.cursor is not None:
        return last.second != now_ms // 1000
    return not last.is_recent(now_ms) and bool(database.query(_IS_NEEDED, (queue, now_ms - 2 * RECHECK_MS)))


def next_limiters(tx: QueueTransaction, last: Review) -> tuple[list[str], Review]:
    """Return the names of the limiters to review now, and the progress after them."""
    began_ms, cursor, last_second = last
    second = tx.now // 1000
    if second == last_second:
        return [], last
    if cursor is None:
        if last.is_recent(tx.now) or not tx.exists(_IS_NEEDED, tx.now - 2 * RECHECK_MS):
            return [], last
        began_ms, cursor = tx.now, ""
    names: list[str] = []
    for _ in range(_PER_SECOND):
        row = tx.db.execute(_NEXT_LINE, (tx.queue, cursor)).fetchone()
        if row is None:
            return names, Review(began_ms)
        names.append(Line.parse(row[0]).limiter)
        cursor = f"{names[-1]}\2"  # behind all its lines
    return names, Review(began_ms, cursor, second)
