"""What happens to a job that leaves its worker without completing."""

from collections.abc import Container, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from batchq.core.formats.states import ResultCode
from batchq.core.formats.steps import Suspension
from batchq.core.storage.gates import RECHECK_MS
from batchq.core.storage.store import RetentionPeriods
from batchq.core.util.clock import MAX_FIRE_MS, fire_ms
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


@dataclass(slots=True)
class _Moves:
    """The jobs of one call, by their next state."""

    #: The jobs whose records stay, including the dead ones.
    kept: list[JobRecord] = field(default_factory=list)
    #: Row ids with due times.
    later: list[tuple[int, int]] = field(default_factory=list)
    released: list[int] = field(default_factory=list)
    cancelled: list[JobRecord] = field(default_factory=list)
    dead: list[JobRecord] = field(default_factory=list)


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
    moves = _Moves()
    codes = [_route(tx, moves, job, outcome) for job, outcome in outcomes]
    records.save_attempts(tx, moves.kept)
    delayed.add(tx, moves.later)
    ready.push_front(tx, moves.released, before_woken=any(seq in limited for seq in moves.released))
    finish.discard(tx, moves.cancelled, "cancelled", retention)
    finish.dead(tx, moves.dead, on_dead=on_dead)
    return codes


def _route(tx: QueueTransaction, moves: _Moves, job: JobRecord, outcome: Unsuccessful) -> ResultCode:
    """Decide whether a job is cancelled, dead, superseded or runs again, and add it to `moves`."""
    if job.cancel or (isinstance(outcome, Snoozed) and outcome.is_cancelled):
        moves.cancelled.append(job)
        return ResultCode.CANCELLED
    effect = _count(tx, job, outcome)
    if isinstance(outcome, Superseded) or (effect.reason is None and unique.is_replaced(tx, job)):
        moves.cancelled.append(job)
        return ResultCode.SUPERSEDED
    moves.kept.append(job)
    if effect.error or effect.reason:
        records.save_note(tx, job, error=effect.error, reason=effect.reason or "")
    if effect.reason is not None:
        moves.dead.append(job)
        return ResultCode.OK if isinstance(outcome, Buried) else ResultCode.DEAD
    _run_again(tx, moves, job, outcome, effect)
    return ResultCode.OK


def _run_again(tx: QueueTransaction, moves: _Moves, job: JobRecord, outcome: Unsuccessful, effect: _Effect) -> None:
    if isinstance(outcome, Snoozed):
        if outcome.has_bad_arguments:
            unique.give_up(tx, job)
        if outcome.continuation:
            steps.continue_as_new(tx, job, outcome.continuation)
    if effect.total:
        tx.counters[effect.total] += 1
    if effect.due_ms is None:
        moves.released.append(job.seq)
    else:
        moves.later.append((job.seq, effect.due_ms))


def _count(tx: QueueTransaction, job: JobRecord, outcome: Unsuccessful) -> _Effect:
    """Update the job's attempt counters in memory. Only Retried and Buried count as an attempt."""
    if not isinstance(outcome, Retried | Buried):
        job.forgiven += 1
    match outcome:
        case Retried():
            return _count_failure(tx, job, outcome)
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


def _count_failure(tx: QueueTransaction, job: JobRecord, outcome: Retried) -> _Effect:
    """Count a failed attempt, and decide whether the job is retried or dead."""
    error, cause = outcome.error, outcome.cause
    if cause in ("crashed", "timed_out"):
        tx.counters[cause] += 1
    if cause == "crashed":
        job.crashes += 1
    if job.attempts - job.forgiven >= outcome.max_attempts:
        return _Effect(error, "max_attempts" if cause == "failed" else cause)
    if cause == "crashed" and job.crashes >= outcome.max_crashes:
        return _Effect(error, "poison")
    return _Effect(error, None, "retried", _due_after(tx, outcome.delay_ms))


def _due_after(tx: QueueTransaction, delay_ms: int) -> int:
    """Return when a delay ends. An outcome is never refused, so a delay that is too long is shortened."""
    return min(fire_ms(tx.now_us, max(0, delay_ms)), MAX_FIRE_MS)
