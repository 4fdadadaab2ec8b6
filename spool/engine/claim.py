"""Gives ready jobs to a worker."""

from collections.abc import Sequence
from typing import NamedTuple

from batchq.core.formats.states import ResultCode
from batchq.core.storage.store import MAX_JOBS
from batchq.job import Claim, Claims
from batchq.spool.engine import damage, dead_calls, delayed, lease, overrides, promotion, ready, records
from batchq.spool.engine.database import Database, QueueTransaction
from batchq.spool.engine.schema import ACTIVE, sql

#: A claim promotes this many due jobs, or as many as it wants, so that a busy queue does not depend on a master.
_PROMOTE_LIMIT = 100

_WORKER = sql(
    f"SELECT ({lease.LEASE_END}),(SELECT count(*) FROM job WHERE state={ACTIVE} AND queue=?1 AND owner=?2),"
    + dead_calls.ANY_PENDING
)
_WORKER_AND_TAGS = sql(f"{_WORKER},({overrides.TAGS})")
_PROBE = sql(f"{_WORKER},n_pending,paused,({delayed.EARLIEST}) FROM tally WHERE queue=?1")


class Claimed(NamedTuple):
    """The result of a claim. It is converted to `Claims` after the write lock is released."""

    code: ResultCode
    jobs: Sequence[ready.Candidate] = ()
    has_dead_calls: bool = False
    #: The tags of the queue's overrides, one per line.
    tags: str | None = None
    #: `Claim.last_error` by position, for the jobs that have one.
    last_errors: Sequence[tuple[int, bytes]] = ()

    def as_claims(self, queue: str) -> Claims:
        claims = [
            Claim(queue, job_id, token, row, forgiven, crashes, lost, "", ready_ms)
            for job_id, token, row, forgiven, crashes, lost, ready_ms, _ in self.jobs
        ]
        for position, entry in self.last_errors:
            claims[position] = claims[position]._replace(last_error=entry)
        return Claims(self.code, tuple(claims), self.has_dead_calls, frozenset((self.tags or "").splitlines()))


def probe(database: Database, queue: str, worker: str, held: int) -> Claims | None:
    """Without the write lock, return the result of a claim that would find nothing. Otherwise return None."""
    for lease_end, really_held, calls, pending, paused, due_ms in database.query(_PROBE, (queue, worker)):
        has_jobs = pending or (due_ms is not None and due_ms <= database.clock.now_us() // 1000)
        finds_nothing = paused or not has_jobs
        if lease_end and really_held == held and finds_nothing:
            return Claims(ResultCode.PAUSED if paused else ResultCode.OK, (), bool(calls))
    return None


def claim(tx: QueueTransaction, worker: str, want: int, held: int) -> Claimed:
    [[lease_end, really_held, calls, tags]] = tx.db.execute(_WORKER_AND_TAGS, (tx.queue, worker))
    if not lease_end:
        return Claimed(ResultCode.UNKNOWN if lease_end is None else ResultCode.SEALED)
    if really_held != held:
        jobs = damage.held_jobs(tx, worker)
        listed = [(job.id, job.attempts, b"", job.forgiven, job.crashes, job.lost, 0, None) for job in jobs]
        return Claimed(ResultCode.HELD, listed, bool(calls))
    if tx.counters["paused"]:
        return Claimed(ResultCode.PAUSED, (), bool(calls))
    want = min(want, MAX_JOBS)
    if tx.counters["n_delayed"]:
        promotion.promote_due(tx, max(_PROMOTE_LIMIT, want))
    taken = ready.pop(tx, worker, want, damage.bury_damaged)
    if not taken and ready.count(tx):
        damage.bury_stateless(tx)
    return Claimed(ResultCode.OK, taken, bool(calls), tags if taken else None, _last_errors(tx, taken))


def _last_errors(tx: QueueTransaction, jobs: Sequence[ready.Candidate]) -> list[tuple[int, bytes]]:
    """Read the newest error of each job with a forgiven claim. A job that has a note comes with its row id."""
    return [
        (position, records.last_error(tx, seq))
        for position, (_, _, _, forgiven, _, _, _, seq) in enumerate(jobs)
        if forgiven and seq is not None
    ]
