"""Schedule records: compare-and-swap, together with the enqueue of a run."""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

from batchq.core.formats.schedule import DIRECTORY, MISSING, Changed, ScheduleChange
from batchq.core.formats.states import ResultCode
from batchq.spool.engine.database import Database, Transaction
from batchq.spool.engine.insert import insert
from batchq.spool.engine.schema import ACTIVE, DELAYED, PENDING, sql


def _for_both(statement: str) -> dict[bool, str]:
    """Return a statement for each table, by `ScheduleChange.of_outcomes`."""
    return {False: sql(statement.format("schedule")), True: sql(statement.format("schedule_outcome"))}


_GET = _for_both("SELECT CAST(record AS BLOB) FROM {} WHERE queue=? AND name=?")
_PUT = _for_both("INSERT OR REPLACE INTO {}(queue,name,record) VALUES(?,?,?)")
_DELETE = _for_both("DELETE FROM {} WHERE queue=? AND name=?")
_UNFINISHED = sql(f"SELECT state FROM job WHERE queue=? AND id=? AND state IN ({PENDING},{DELAYED},{ACTIVE})")
_ALL = _for_both("SELECT name,CAST(record AS BLOB) FROM {} WHERE queue=?")
_QUEUES = sql("SELECT DISTINCT queue FROM schedule ORDER BY queue")
#: The row with an empty name has the token of missing records.
_GET_STORED_OR_TOKEN = sql("SELECT name,CAST(record AS BLOB) FROM stored_schedule WHERE queue=? AND name IN (?,'')")
_PUT_STORED = sql("INSERT OR REPLACE INTO stored_schedule(queue,name,due,record) VALUES(?,?,?,?)")
_DELETE_STORED = sql("DELETE FROM stored_schedule WHERE queue=? AND name=?")
_NAMES = sql("SELECT name FROM stored_schedule WHERE queue=? AND name>=? AND name<>'' ORDER BY name LIMIT ?")
_NEXT = sql(
    "SELECT name,CAST(due AS INTEGER) FROM stored_schedule WHERE queue=? AND due IS NOT NULL ORDER BY due,name LIMIT ?"
)
_NEXT_STORED_QUEUE = sql("SELECT queue FROM stored_schedule WHERE queue>? ORDER BY queue LIMIT 1")


def schedule(tx: Transaction, queue: str, changes: Sequence[ScheduleChange]) -> list[Changed]:
    results, jobs = [], []
    # The directory must not be listed as a queue, which `tx.queue` would cause.
    queue_tx = None if queue == DIRECTORY else tx.queue(queue)
    for change in changes:
        name, expected, record, job, after, of_outcomes, is_stored, _ = change
        if is_stored:
            stored = read_stored(tx.db.execute, queue, name)
        else:
            [stored] = tx.db.execute(_GET[of_outcomes], (queue, name)).fetchone() or [b""]
        if stored != expected:
            results.append(Changed(ResultCode.STALE, stored))
        elif after and tx.queue(queue).exists(_UNFINISHED, after):
            results.append(Changed(ResultCode.REFUSED, stored))
        else:
            if is_stored:
                if _write_stored(tx, queue, change) and queue_tx is not None:
                    queue_tx.notify_master = True
            elif record:
                tx.db.execute(_PUT[of_outcomes], (queue, name, record))
            else:
                tx.db.execute(_DELETE[of_outcomes], (queue, name))
            if job is not None:
                jobs.append(job)
            results.append(Changed(ResultCode.OK, record))
    if jobs:
        insert(tx.queue(queue), jobs)
    return results


def _write_stored(tx: Transaction, queue: str, change: ScheduleChange) -> bool:
    """Return whether to notify a master."""
    if change.record.startswith(MISSING):
        tx.db.execute(_DELETE_STORED, (queue, change.name))
        tx.db.execute(_PUT_STORED, (queue, "", None, change.record.removeprefix(MISSING)))
        return False
    may_notify = change.job is None and change.due_ms is not None
    first = tx.db.execute(_NEXT, (queue, 1)).fetchone() if may_notify else None
    tx.db.execute(_PUT_STORED, (queue, change.name, change.due_ms, change.record))
    return may_notify and (first is None or change.due_ms < first[1])


def read_stored(query: Callable[[str, tuple[str, str]], Iterable[Any]], queue: str, name: str) -> bytes:
    rows: dict[str, bytes] = dict(query(_GET_STORED_OR_TOKEN, (queue, name)))
    return rows.get(name, MISSING + rows.get("", b""))


def names(database: Database, queue: str, start: str, limit: int) -> list[str]:
    return [str(name) for (name,) in database.query(_NAMES, (queue, start, limit))]


def next_due(database: Database, queue: str, limit: int) -> list[tuple[str, int]]:
    return [(str(name), due_ms) for name, due_ms in database.query(_NEXT, (queue, limit))]


def stored_queues(database: Database) -> list[str]:
    """Seek from one queue to the next, because DISTINCT would read every row."""
    queues = [""]
    while rows := database.query(_NEXT_STORED_QUEUE, (queues[-1],)):
        queues.append(rows[0][0])
    return queues[1:]


def schedules(database: Database, queue: str, *, outcomes: bool) -> dict[str, bytes]:
    return {str(name): record for name, record in database.query(_ALL[outcomes], (queue,))}


def scheduled_queues(database: Database) -> list[str]:
    return [queue for (queue,) in database.query(_QUEUES)]
