"""What happens to a job that leaves its worker without completing."""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import NamedTuple

from batchq.core.clock import MAX_FIRE_MS, fire_ms
from batchq.core.gates import RECHECK_MS
from batchq.core.states import ResultCode
from batchq.core.steps import Suspension
from batchq.core.store import RetentionPeriods
from batchq.job import SNOOZE_MIN_MS, Buried, Lost, Released, Retried, Snoozed
from batchq.spool.engine import delayed, finish, ready, records, steps, unique
from batchq.spool.engine.database import QueueTransaction
from batchq.spool.engine.records import JobRecord


class Parked:
    """The job waits for a limiter."""


class Superseded:
    """A newer debounced call does the job's work."""


Unsuccessful = Retried | Buried | Snoozed | Released | Lost | Parked | Superseded


class _Effect(NamedTuple):
    #: The entry for the job's error history.
    error: bytes = b""
    #: Set if the job is dead.
    reason: str | None = None
    #: If the job lives on: the total to increment, and its due time unless it returns to the front of the queue.
    total: str = ""
    due_ms: int | None = None


def apply(
    tx: QueueTransaction,
    outcomes: Iterable[tuple[JobRecord, Unsuccessful]],
    retention: RetentionPeriods,
    *,
    on_dead: bool = False,
    limited: Container[int] = (),
) -> list[ResultCode]:
    """Move jobs that are no longer counted as active to their next states, and return their result codes.

    `limited` has the row ids of the released jobs that had a record at the limiters.
    """
    codes, kept, later, released, cancelled, dead = [], [], [], [], [], []
    for job, outcome in outcomes:
        is_cancelled = job.cancel or (isinstance(outcome, Snoozed) and outcome.is_cancelled)
        error, reason, total, due_ms = _Effect() if is_cancelled else _count(tx, job, outcome)
        if is_cancelled or isinstance(outcome, Superseded) or (reason is None and unique.is_replaced(tx, job)):
            codes.append(ResultCode.CANCELLED if is_cancelled else ResultCode.SUPERSEDED)
            cancelled.append(job)
            continue
        codes.append(ResultCode.OK if reason is None or isinstance(outcome, Buried) else ResultCode.DEAD)
        kept.append(job)
        if error or reason:
            records.save_note(tx, job, error=error, reason=reason or "")
        if reason is not None:
            dead.append(job)
            continue
        if isinstance(outcome, Snoozed) and outcome.has_bad_arguments:
            unique.give_up(tx, job)
        if isinstance(outcome, Snoozed) and outcome.continuation:
            steps.continue_as_new(tx, job, outcome.continuation)
        if total:
            tx.counters[total] += 1
        if due_ms is None:
            released.append(job.seq)
        else:
            later.append((job.seq, due_ms))
    records.save_attempts(tx, kept)
    delayed.add(tx, later)
    ready.push_front(tx, released, before_woken=any(seq in limited for seq in released))
    finish.discard(tx, cancelled, "cancelled", retention)
    finish.dead(tx, dead, on_dead=on_dead)
    return codes


def _count(tx: QueueTransaction, job: JobRecord, outcome: Unsuccessful) -> _Effect:
    """Update the job's attempt counters in memory. Only Retried and Buried count as an attempt."""
    if not isinstance(outcome, Retried | Buried):
        job.forgiven += 1
    match outcome:
        case Retried(_, delay_ms, max_attempts, error, cause, max_crashes):
            if cause in ("crashed", "timed_out"):
                tx.counters[cause] += 1
            job.crashes += cause == "crashed"
            if job.attempts - job.forgiven >= max_attempts:
                return _Effect(error, "max_attempts" if cause == "failed" else cause)
            if cause == "crashed" and job.crashes >= max_crashes:
                return _Effect(error, "poison")
            return _Effect(error, None, "retried", _due_after(tx, delay_ms))
        case Buried(_, reason, error):
            return _Effect(error, reason)
        case Snoozed(suspension=Suspension() as suspension):
            return _Effect(total="snoozed", due_ms=steps.suspend(tx, job, suspension))
        case Snoozed(_, delay_ms, error):
            return _Effect(error, total="snoozed", due_ms=_due_after(tx, max(delay_ms, SNOOZE_MIN_MS)))
        case Released(_, error):
            return _Effect(error, total="released")
        case Lost(_, delay_ms, max_lost, error):
            tx.counters["lost"] += 1
            job.lost += 1
            return _Effect(error, "poison" if job.lost >= max_lost else None, due_ms=_due_after(tx, delay_ms))
        case _:
            return _Effect(due_ms=tx.now + RECHECK_MS)


def _due_after(tx: QueueTransaction, delay_ms: int) -> int:
    """An outcome is never refused, so a delay that is too long is shortened."""
    return min(fire_ms(tx.now_us, max(0, delay_ms)), MAX_FIRE_MS)
