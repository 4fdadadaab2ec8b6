"""Schedule records: compare-and-swap, together with the enqueue of a run."""

from __future__ import annotations

from collections.abc import Sequence

from batchq.core.schedule import Changed, ScheduleChange
from batchq.core.states import ResultCode
from batchq.spool.engine.database import Database, QueueTransaction
from batchq.spool.engine.insert import insert
from batchq.spool.engine.schema import sql


def _for_both(statement: str) -> dict[bool, str]:
    """Return a statement for each table, by `ScheduleChange.of_outcomes`."""
    return {False: sql(statement.format("schedule")), True: sql(statement.format("schedule_outcome"))}


_GET = _for_both("SELECT CAST(record AS BLOB) FROM {} WHERE queue=? AND name=?")
_PUT = _for_both("INSERT OR REPLACE INTO {}(queue,name,record) VALUES(?,?,?)")
_DELETE = _for_both("DELETE FROM {} WHERE queue=? AND name=?")
_UNFINISHED = sql("SELECT state FROM job WHERE queue=? AND id=? AND state IN (0,1,2)")
_ALL = _for_both("SELECT name,CAST(record AS BLOB) FROM {} WHERE queue=?")
_QUEUES = sql("SELECT DISTINCT queue FROM schedule ORDER BY queue")


def schedule(tx: QueueTransaction, changes: Sequence[ScheduleChange]) -> list[Changed]:
    results, jobs = [], []
    for name, expected, record, job, after, of_outcomes in changes:
        [stored] = tx.db.execute(_GET[of_outcomes], (tx.queue, name)).fetchone() or [b""]
        if stored != expected:
            results.append(Changed(ResultCode.STALE, stored))
        elif after and tx.exists(_UNFINISHED, after):
            results.append(Changed(ResultCode.REFUSED, stored))
        else:
            if record:
                tx.db.execute(_PUT[of_outcomes], (tx.queue, name, record))
            else:
                tx.db.execute(_DELETE[of_outcomes], (tx.queue, name))
            if job is not None:
                jobs.append(job)
            results.append(Changed(ResultCode.OK, record))
    if jobs:
        insert(tx, jobs)
    return results


def schedules(database: Database, queue: str, *, outcomes: bool) -> dict[str, bytes]:
    return {str(name): record for name, record in database.query(_ALL[outcomes], (queue,))}


def scheduled_queues(database: Database) -> list[str]:
    return [queue for (queue,) in database.query(_QUEUES)]
