"""Chooses the limiters that look for changed limits. lua/lib/review.lua has the same rules.

Only workers know the limits in the code. For two intervals of RECHECK_MS after a worker has started, the limiters with
waiting jobs are therefore reviewed once in each interval. A review of many limiters takes several calls.
A spool has few masters, so each keeps its own progress in memory.
"""

from __future__ import annotations

from typing import NamedTuple

from batchq.core.gates import RECHECK_MS, Line
from batchq.spool.engine.database import Database, QueueTransaction
from batchq.spool.engine.schema import sql

_IS_NEEDED = sql("SELECT 1 FROM registration WHERE queue=?1 AND at>=?2 AND EXISTS(SELECT 1 FROM waiter WHERE queue=?1)")
_REGISTERED = sql("INSERT OR REPLACE INTO registration(queue,at) VALUES(?,?)")
_NEXT_LINE = sql("SELECT gate FROM waiter WHERE queue=? AND gate>=? ORDER BY gate LIMIT 1")


class Review(NamedTuple):
    """The last review of a queue."""

    began_ms: int = 0
    #: Where it continues in `waiter`, or None if it has ended.
    cursor: str | None = None

    def is_recent(self, now_ms: int) -> bool:
        # The clock may have been set back.
        return abs(now_ms - self.began_ms) < RECHECK_MS


def record_worker_start(tx: QueueTransaction) -> None:
    tx.db.execute(_REGISTERED, (tx.queue, tx.now))


def has_work(database: Database, queue: str, last: Review, now_ms: int) -> bool:
    """Without the write lock, return whether a review is unfinished or due."""
    if last.cursor is not None:
        return True
    return not last.is_recent(now_ms) and bool(database.query(_IS_NEEDED, (queue, now_ms - 2 * RECHECK_MS)))


def next_limiters(tx: QueueTransaction, last: Review, count: int) -> tuple[list[str], Review]:
    """Return the names of up to `count` limiters to review now, and the progress after them."""
    began_ms, cursor = last
    if cursor is None:
        if last.is_recent(tx.now) or not tx.exists(_IS_NEEDED, tx.now - 2 * RECHECK_MS):
            return [], last
        began_ms, cursor = tx.now, ""
    names: list[str] = []
    for _ in range(count):
        row = tx.db.execute(_NEXT_LINE, (tx.queue, cursor)).fetchone()
        if row is None:
            return names, Review(began_ms)
        names.append(Line.parse(row[0]).limiter)
        cursor = f"{names[-1]}\2"  # behind all its lines
    return names, Review(began_ms, cursor)
