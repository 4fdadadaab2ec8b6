"""Workers' leases. A sealed lease remains until all its worker's jobs are acknowledged."""

from collections.abc import Sequence

from batchq.core.formats.states import ResultCode
from batchq.job import Claim, DeadCall, Leases, Renewal, Sealed
from batchq.spool.engine import damage, dead_calls, records, review
from batchq.spool.engine.database import Database, QueueTransaction
from batchq.spool.engine.schema import ACTIVE, sql

#: Finds the end of the lease of worker `?2` in queue `?1`.
LEASE_END = sql("SELECT until FROM lease WHERE queue=?1 AND worker=?2")
_START = sql("INSERT OR REPLACE INTO lease(queue,worker,until,lease_ms) VALUES(?,?,?,?)")
_RENEW = sql("UPDATE lease SET until=?,lease_ms=? WHERE queue=? AND worker=? AND until>0")
_LONGEST = sql("SELECT max(lease_ms) FROM lease WHERE queue=? AND until>0")
_SHORTEN = sql("UPDATE lease SET until=?2 WHERE queue=?1 AND until>?2")
_CANCELLED = sql(f"SELECT id,attempts FROM job WHERE state={ACTIVE} AND queue=? AND owner=? AND cancel=1")
_SEAL = sql("UPDATE lease SET until=0 WHERE queue=? AND worker=?")
_DELETE = sql("DELETE FROM lease WHERE queue=? AND worker=?")
_ALL = sql("SELECT worker,until FROM lease WHERE queue=?")


def _end_ms(tx: QueueTransaction, worker: str) -> int | None:
    """Return 0 for a sealed worker, and None for an unknown one."""
    row = tx.db.execute(LEASE_END, (tx.queue, worker)).fetchone()
    return None if row is None else int(row[0])


def register(tx: QueueTransaction, worker: str, lease_ms: int, *, may_have_new_code: bool = True) -> ResultCode:
    if _end_ms(tx, worker) == 0:
        return ResultCode.SEALED
    tx.db.execute(_START, (tx.queue, worker, tx.now + lease_ms, lease_ms))
    if may_have_new_code:
        review.record_worker_start(tx)
    return ResultCode.OK


def renew(tx: QueueTransaction, workers: Sequence[str], lease_ms: int) -> Renewal:
    codes, cancelled = [], []
    for worker in workers:
        if tx.db.execute(_RENEW, (tx.now + lease_ms, lease_ms, tx.queue, worker)).rowcount:
            codes.append(ResultCode.OK)
        else:
            codes.append(ResultCode.UNKNOWN if _end_ms(tx, worker) is None else ResultCode.SEALED)
        cancelled += [(worker, job_id, token) for job_id, token in tx.db.execute(_CANCELLED, (tx.queue, worker))]
    # A lease that ends later than the longest one could was written before the clock was set back.
    [[longest]] = tx.db.execute(_LONGEST, (tx.queue,))
    tx.db.execute(_SHORTEN, (tx.queue, tx.now + max(lease_ms, longest or 0)))
    return Renewal(tuple(codes), tuple(cancelled))


def seal(tx: QueueTransaction, worker: str, expected_ms: int | None) -> Sealed:
    end_ms = _end_ms(tx, worker)
    if end_ms is None:
        return Sealed(ResultCode.UNKNOWN)
    if end_ms and expected_ms is not None and end_ms != expected_ms:
        return Sealed(ResultCode.RENEWED)
    claims = tuple(
        Claim(
            tx.queue,
            job.id,
            job.attempts,
            records.read_row(tx, job),
            job.forgiven,
            job.crashes,
            job.lost,
            "",
            job.at if job.attempts - job.forgiven > 1 else 0,
        )
        for job in damage.held_jobs(tx, worker)
    )
    if end_ms:
        tx.db.execute(_SEAL, (tx.queue, worker))
        tx.counters["reaped"] += len(claims)
    return Sealed(ResultCode.OK, claims)


def reap(tx: QueueTransaction, worker: str) -> int:
    if _end_ms(tx, worker) != 0:
        return -1
    held = len(damage.held_jobs(tx, worker))
    if not held:
        tx.db.execute(_DELETE, (tx.queue, worker))
    # The worker may have consumed a notification, or left an `on_dead` call unfinished.
    tx.notify_if_ready = True
    tx.notify_worker |= dead_calls.any_taken(tx)
    return held


def next_dead_call(tx: QueueTransaction, worker: str, done: str, take: bool) -> DeadCall | None:
    dead_calls.finish(tx, worker, done)
    return dead_calls.take(tx, worker, done) if take and _end_ms(tx, worker) else None


def leases(database: Database, queue: str) -> Leases:
    ends: dict[str, int] = dict(database.query(_ALL, (queue,)))
    return Leases(database.clock.now_us() // 1000, ends)
