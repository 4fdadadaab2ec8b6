"""The jobs that limiters have woken and that have not asked for admission (the table `woken`)."""

import math
from typing import NamedTuple

from batchq.core.storage.gates import Line
from batchq.spool.engine import lines, permits, ready
from batchq.spool.engine.database import QueueTransaction
from batchq.spool.engine.schema import PENDING, sql

#: A rank is a negated priority. Once a job is found to be claimed, this is added, which puts it behind the others.
_CLAIMED = 1000
_LOWEST_RANK = -100

_ADD = sql("INSERT OR REPLACE INTO woken(queue,gate,rank,id) VALUES(?,?,?,?)")
_REMOVE = sql("DELETE FROM woken WHERE queue=? AND gate=? AND rank=? AND id=?")
_FIRST = sql(
    f"SELECT w.rank,w.id,CASE WHEN state={PENDING} THEN attempts END FROM woken w "
    "LEFT JOIN job ON job.queue=w.queue AND job.id=w.id "
    "WHERE w.queue=? AND gate=? AND w.rank>=? ORDER BY w.rank,w.id LIMIT 1"
)
_ALL = sql("SELECT rank,id FROM woken WHERE queue=? AND gate=?")
_READY = sql(
    "SELECT w.id,attempts,seq,place FROM woken w CROSS JOIN job ON job.queue=w.queue AND job.id=w.id "
    f"WHERE w.queue=? AND gate=? AND w.rank<{_CLAIMED + _LOWEST_RANK} AND +state={PENDING}"
)


class _Entry(NamedTuple):
    priority: int
    id: str
    is_claimed: bool
    is_marked: bool


def add(tx: QueueTransaction, job: permits.WaitingJob) -> None:
    line = Line.parse(job.line)
    tx.db.execute(_ADD, (tx.queue, line.limiter, -line.priority, job.id))


def remove(tx: QueueTransaction, name: str, job_id: str) -> None:
    rank = -lines.of_job(tx, name, job_id).priority
    tx.db.executemany(_REMOVE, [(tx.queue, name, rank + mark, job_id) for mark in (0, _CLAIMED)])


def _first(tx: QueueTransaction, name: str, lowest_rank: int = _LOWEST_RANK) -> _Entry | None:
    """Return a limiter's first entry from a rank on. Removes the obsolete entries before it."""
    while row := tx.db.execute(_FIRST, (tx.queue, name, lowest_rank)).fetchone():
        rank, job_id, pending_token = row
        permit = permits.read(tx, job_id)
        if permit and (permit.state, permit.awaited) == (permits.WOKEN, name):
            is_marked = rank >= _CLAIMED + _LOWEST_RANK
            priority = _CLAIMED - rank if is_marked else -rank
            return _Entry(priority, job_id, permit.token != pending_token, is_marked)
        tx.db.execute(_REMOVE, (tx.queue, name, rank, job_id))
    return None


def top_priority(tx: QueueTransaction, name: str) -> int | None:
    """Return the highest priority of a limiter's unclaimed jobs."""
    while (entry := _first(tx, name)) and not entry.is_marked:
        if not entry.is_claimed:
            return entry.priority
        tx.db.execute(_REMOVE, (tx.queue, name, -entry.priority, entry.id))
        tx.db.execute(_ADD, (tx.queue, name, _CLAIMED - entry.priority, entry.id))
    return None


def keep_ahead(tx: QueueTransaction, name: str) -> None:
    """Make sure that workers reach a limiter's unclaimed jobs soon.

    Releases up to 0.8.0 put woken jobs elsewhere, even behind the whole queue, where they would stop their limiter.
    """
    misplaced = []
    for job_id, token, seq, place in tx.db.execute(_READY, (tx.queue, name)).fetchall():
        permit = None if ready.is_ahead(place) else permits.read(tx, job_id)
        if permit and permit.token == token:
            misplaced.append((permit.number, seq))
    ready.move_ahead(tx, [seq for _, seq in sorted(misplaced)])


def has_peer(tx: QueueTransaction, name: str, job_id: str, margin: int) -> bool:
    """Return whether the limiter has woken a job, claimed or not, with at least this one's priority plus a margin."""
    if (first := _first(tx, name)) is None:
        return False
    claimed = _first(tx, name, _CLAIMED + _LOWEST_RANK) or first
    return max(first.priority, claimed.priority) >= lines.of_job(tx, name, job_id).priority + margin


def has_earlier(tx: QueueTransaction, name: str, job_id: str, position: int | None) -> bool:
    """Return whether the limiter has woken a job with a higher priority, or with the same and an earlier position.

    A job without a position comes last.
    """
    own_place = -lines.of_job(tx, name, job_id).priority, position or math.inf
    for stored_rank, other_id in tx.db.execute(_ALL, (tx.queue, name)).fetchall():
        rank = stored_rank - _CLAIMED if stored_rank >= _CLAIMED + _LOWEST_RANK else stored_rank
        permit = permits.read(tx, other_id)
        if permit and (permit.state, permit.awaited) == (permits.WOKEN, name) and (rank, permit.number) < own_place:
            return True
    return False
