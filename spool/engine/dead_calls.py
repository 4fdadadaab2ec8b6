"""Pending calls of the `on_dead` hooks. A call is in `dead_call` until a worker takes it, and then in `dead_caller`."""

from batchq.job import DeadCall
from batchq.spool.engine.database import QueueTransaction
from batchq.spool.engine.schema import sql

#: An SQL condition: the queue `?1` has calls that are not done.
ANY_PENDING = "(EXISTS(SELECT 1 FROM dead_call WHERE queue=?1) OR EXISTS(SELECT 1 FROM dead_caller WHERE queue=?1))"
COUNT = sql("SELECT (SELECT count(*) FROM dead_call WHERE queue=?1)+(SELECT count(*) FROM dead_caller WHERE queue=?1)")

_ADD = sql("INSERT OR REPLACE INTO dead_call(queue,id,at) VALUES(?,?,?)")
_OLDEST = sql("SELECT id,0 FROM dead_call WHERE queue=? AND id<>? ORDER BY at,id LIMIT 1")
_DELETE = sql("DELETE FROM dead_call WHERE queue=? AND id=?")
_TAKE = sql("INSERT OR REPLACE INTO dead_caller(queue,id,worker,tries) VALUES(?,?,?,?)")
_FINISH = sql("DELETE FROM dead_caller WHERE queue=? AND id=? AND worker=?")
_OWN = sql("SELECT id,CAST(tries AS INTEGER) FROM dead_caller WHERE queue=? AND worker=?")
_ABANDONED = sql(
    "SELECT id,CAST(tries AS INTEGER) FROM dead_caller WHERE queue=?1 AND NOT EXISTS"
    "(SELECT 1 FROM lease WHERE queue=?1 AND worker=dead_caller.worker AND until>0) ORDER BY id LIMIT 1"
)
_ANY_TAKEN = sql("SELECT 1 FROM dead_caller WHERE queue=? LIMIT 1")


def add(tx: QueueTransaction, ids: list[str]) -> None:
    tx.db.executemany(_ADD, [(tx.queue, job_id, tx.now) for job_id in ids])
    tx.notify_worker = True


def delete_waiting(tx: QueueTransaction, ids: list[str]) -> None:
    tx.execute_each(_DELETE, ids)


def any_taken(tx: QueueTransaction) -> bool:
    return tx.exists(_ANY_TAKEN)


def finish(tx: QueueTransaction, worker: str, job_id: str) -> None:
    tx.db.execute(_FINISH, (tx.queue, job_id, worker))


def take(tx: QueueTransaction, worker: str, done: str) -> DeadCall | None:
    """Return the call that the worker already has, or give it an abandoned call or the oldest waiting one."""
    if own := tx.db.execute(_OWN, (tx.queue, worker)).fetchone():
        return DeadCall(*own)
    if (found := tx.db.execute(_ABANDONED, (tx.queue,)).fetchone()) is None:
        # If the job `done` has died again, its new call waits for another request, as it must on Redis.
        if (found := tx.db.execute(_OLDEST, (tx.queue, done)).fetchone()) is None:
            return None
        delete_waiting(tx, [found[0]])
    call = DeadCall(found[0], found[1] + 1)
    tx.db.execute(_TAKE, (tx.queue, call.job_id, worker, call.tries))
    return call
