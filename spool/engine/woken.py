"""The jobs that limiters have woken and that no worker has claimed yet (the table `woken`)."""

from __future__ import annotations

from batchq.core.gates import Line
from batchq.spool.engine import permits
from batchq.spool.engine.database import QueueTransaction
from batchq.spool.engine.schema import sql

_ADD = sql("INSERT OR REPLACE INTO woken(queue,gate,rank,id) VALUES(?,?,?,?)")
_REMOVE = sql("DELETE FROM woken WHERE queue=? AND gate=? AND rank=? AND id=?")
_FIRST = sql(
    "SELECT w.rank,w.id,CASE WHEN state=0 THEN attempts END FROM woken w "
    "LEFT JOIN job ON job.queue=w.queue AND job.id=w.id "
    "WHERE w.queue=? AND gate=? ORDER BY w.rank,w.id LIMIT 1"
)


def add(tx: QueueTransaction, job: permits.WaitingJob) -> None:
    line = Line.parse(job.line)
    tx.db.execute(_ADD, (tx.queue, line.limiter, -line.priority, job.id))


def top_priority(tx: QueueTransaction, name: str) -> int | None:
    """Return the highest priority of a limiter's unclaimed jobs. Removes the obsolete entries before it."""
    while row := tx.db.execute(_FIRST, (tx.queue, name)).fetchone():
        rank, job_id, pending_token = row
        permit = None if pending_token is None else permits.read(tx, job_id)
        if permit and (permit.state, permit.awaited, permit.token) == (permits.WOKEN, name, pending_token):
            return -int(rank)
        tx.db.execute(_REMOVE, (tx.queue, name, rank, job_id))
    return None
