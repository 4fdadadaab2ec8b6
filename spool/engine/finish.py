"""Ends jobs.

This is the one place that updates a job's batch, unique key, deadline, permits, group, sequence, checkpoint and journal
when it completes, dies or is deleted. The caller subtracts the jobs from the count of their state.
"""

from collections.abc import Mapping, Sequence
from typing import Literal, NamedTuple

from batchq.core.jobs.dropped import HANDLER_CODES
from batchq.core.storage.store import RetentionPeriods
from batchq.job import Completed
from batchq.spool.engine import (
    batches,
    checkpoints,
    dead_calls,
    deadlines,
    groups,
    limiter,
    records,
    sequences,
    steps,
    unique,
)
from batchq.spool.engine.database import QueueTransaction
from batchq.spool.engine.insert import insert
from batchq.spool.engine.records import JobColumns
from batchq.spool.engine.schema import COMPLETED, DEAD, sql


class _InUse(NamedTuple):
    """Which optional tables have rows of a queue. A queue of plain jobs pays for this one query."""

    unique_key: int
    keyless: int
    deadline: int
    guest: int
    checkpoint: int
    journal: int


_IN_USE = sql("SELECT " + ",".join(f"EXISTS(SELECT 1 FROM {table} WHERE queue=?1)" for table in _InUse._fields))
_KEEP = sql("UPDATE job SET state=?,at=?,noted=?,cancel=0,owner=NULL WHERE seq=?")
_delete_jobs = records.ListStatement("DELETE FROM job WHERE seq IN ({})")
_DELETE_NOTE = sql("DELETE FROM note WHERE seq=?")
_REMEMBER = sql("INSERT OR REPLACE INTO gone(queue,id,until) VALUES(?,?,?)")


def completed(
    tx: QueueTransaction, jobs: Sequence[JobColumns], outcomes: Mapping[str, Completed], retention: RetentionPeriods
) -> None:
    """Count the jobs as completed, and retain or delete them.

    `outcomes` has those with a result or a retention, by id. Of a deleted job, only a workflow gets the result.
    """
    if not jobs:
        return
    tx.counters["completed"] += len(jobs)
    in_use = _release(tx, jobs, "completed", outcomes)
    if keep_ms := {job_id: outcome.keep_ms for job_id, outcome in outcomes.items() if outcome.keep_ms > 0}:
        retained = [job for job in jobs if job.id in keep_ms]
        for job in retained:
            records.save_note(tx, job, result=outcomes[job.id].result)
        tx.db.executemany(_KEEP, [(COMPLETED, tx.now + keep_ms[job.id], job.noted, job.seq) for job in retained])
        tx.counters["n_completed"] += len(retained)
        jobs = [job for job in jobs if job.id not in keep_ms]
    _delete(tx, jobs, in_use, retention)


def dead(tx: QueueTransaction, jobs: Sequence[JobColumns], *, on_dead: bool = False) -> None:
    """Move the jobs to the dead state.

    The jobs' notes have their reasons. With `on_dead`, the jobs are queued for the application's hooks.
    """
    if not jobs:
        return
    tx.db.executemany(_KEEP, [(DEAD, tx.now, job.noted, job.seq) for job in jobs])
    tx.counters["n_dead"] += len(jobs)
    tx.counters["dead"] += len(jobs)
    _release(tx, jobs, "dead", {})
    if on_dead:
        dead_calls.add(tx, [job.id for job in jobs])


def discard(
    tx: QueueTransaction, jobs: Sequence[JobColumns], total: Literal["cancelled", "purged"], retention: RetentionPeriods
) -> None:
    """Delete unfinished jobs, and add them to a total."""
    if jobs:
        tx.counters[total] += len(jobs)
        _delete(tx, jobs, _release(tx, jobs, "cancelled", {}), retention)
        # With these entries, a later enqueue can say why it is dropped.
        _remember(tx, jobs, retention, prefix="\n")


def delete(tx: QueueTransaction, jobs: Sequence[JobColumns], retention: RetentionPeriods) -> None:
    """Delete jobs that had already ended."""
    if jobs:
        dead_calls.delete_waiting(tx, [job.id for job in jobs])
        if tx.has_sequences:
            sequences.leave(tx, [job.seq for job in jobs])
        # A 0.1.0 worker leaves index entries behind.
        _delete(tx, jobs, _unindex(tx, jobs), retention)


def _unindex(tx: QueueTransaction, jobs: Sequence[JobColumns]) -> _InUse:
    in_use = _InUse._make(tx.db.execute(_IN_USE, (tx.queue,)).fetchone())
    ids = [job.id for job in jobs] if any(in_use) else []
    if in_use.unique_key:
        unique.release(tx, ids)
    if in_use.keyless:
        unique.remove_keyless(tx, ids)
    if in_use.deadline:
        deadlines.remove(tx, ids)
    return in_use


def _release(
    tx: QueueTransaction, jobs: Sequence[JobColumns], counter: str, outcomes: Mapping[str, Completed]
) -> _InUse:
    """Free what unfinished jobs hold, and add them to a counter of their batches."""
    in_use = _unindex(tx, jobs)
    if tx.has_groups:
        groups.remove(tx, [job.seq for job in jobs])
    if members := [job for job in jobs if job.batch]:
        results = {job_id: outcome.result for job_id, outcome in outcomes.items()}
        if callbacks := batches.count(tx, members, "", counter, results):
            insert(tx, callbacks)
    if in_use.guest:
        limiter.remove(tx, [job.id for job in jobs])
    if tx.has_sequences:
        sequences.leave(tx, [job.seq for job in jobs], are_dead=counter == "dead")
    return in_use


def _delete(tx: QueueTransaction, jobs: Sequence[JobColumns], in_use: _InUse, retention: RetentionPeriods) -> None:
    seqs = [job.seq for job in jobs]
    _delete_jobs(tx, seqs)
    if tx.has_groups:
        groups.forget(tx, seqs)
    if tx.has_sequences:
        sequences.forget(tx, seqs)
    if notes := [(job.seq,) for job in jobs if job.noted]:
        tx.db.executemany(_DELETE_NOTE, notes)
    if in_use.checkpoint:
        checkpoints.delete(tx, [job.id for job in jobs])
    if in_use.journal:
        keys = steps.delete(tx, [job.id for job in jobs])
        tx.db.executemany(_REMEMBER, [(tx.queue, key, tx.now + retention.remember_ms) for key in keys])
    _remember(tx, jobs, retention)


def _remember(tx: QueueTransaction, jobs: Sequence[JobColumns], retention: RetentionPeriods, prefix: str = "") -> None:
    """Keep the ids that callers supplied, so that they stay known for a while. The time holds the handler's code."""
    until_ms = tx.now + retention.remember_ms
    if rows := [(tx.queue, prefix + job.id, until_ms - (job.given - 1) / HANDLER_CODES) for job in jobs if job.given]:
        tx.db.executemany(_REMEMBER, rows)
