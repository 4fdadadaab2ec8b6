"""The operations on a worker's claimed jobs: admit them, and record their outcomes in any mix."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from batchq.core.formats.record import MAX_INTEGER
from batchq.core.formats.states import ResultCode
from batchq.core.storage.gates import Admission
from batchq.core.storage.store import RetentionPeriods
from batchq.job import Claim, Completed, Outcome, Released, Retried
from batchq.spool.engine import damage, finish, limiter, outcomes, permits, records, sequences, unique
from batchq.spool.engine.database import QueueTransaction
from batchq.spool.engine.outcomes import Parked, Superseded, Unsuccessful
from batchq.spool.engine.records import JobColumns, JobRecord


class _Unfinished(NamedTuple):
    """A job that has not completed, with what its limiters knew of it."""

    job: JobRecord
    outcome: Unsuccessful
    #: It was released, and had a record at the limiters.
    is_limited: bool = False
    is_behind_circuit: bool = False


def _verify[Job: JobColumns](held: Iterable[Job], claims: Iterable[Claim]) -> list[Job | None]:
    """Return the job of each claim, or None unless the worker holds it under the newest fencing token."""
    current = {(job.id, job.attempts): job for job in held}
    return [current.pop((claim.id, claim.token), None) for claim in claims]


def acknowledge(
    tx: QueueTransaction,
    worker: str,
    reported: Sequence[Outcome],
    retention: RetentionPeriods,
    *,
    again: bool,
    on_dead: bool,
) -> list[ResultCode]:
    all_completed = {*map(type, reported)} == {Completed}
    held: Sequence[JobColumns] = records.held_refs(tx, worker) if all_completed else damage.held_jobs(tx, worker)
    has_permits = permits.any_exist(tx)
    codes = [ResultCode.OK] * len(reported)
    completed: list[JobColumns] = []
    with_details: dict[str, Completed] = {}
    unsuccessful: dict[int, _Unfinished] = {}
    for position, job in enumerate(_verify(held, [outcome.claim for outcome in reported])):
        outcome = reported[position]
        if job is None:
            codes[position] = ResultCode.SETTLED if again else ResultCode.STALE
            if not again:
                tx.counters["fenced"] += 1
        elif isinstance(outcome, Completed):
            # A job that completes despite a cancellation request counts as completed.
            if has_permits:
                limiter.release(tx, outcome)
            completed.append(job)
            if outcome.result or outcome.keep_ms:
                with_details[job.id] = outcome
        else:
            assert isinstance(job, JobRecord)
            unsuccessful[position] = _release_permits(tx, job, outcome) if has_permits else _Unfinished(job, outcome)

    tx.counters["n_active"] -= len(completed) + len(unsuccessful)
    if unsuccessful:
        applied = _apply(tx, list(unsuccessful.values()), retention, on_dead=on_dead)
        for position, code in zip(unsuccessful, applied, strict=True):
            codes[position] = code
    finish.completed(tx, completed, with_details, retention)
    if has_permits:
        limiter.update(tx)
    return codes


def _release_permits(tx: QueueTransaction, job: JobRecord, outcome: Outcome) -> _Unfinished:
    assert not isinstance(outcome, Completed)
    is_limited = isinstance(outcome, Released) and bool(permits.read(tx, job.id))
    probe = limiter.release(tx, outcome, is_cancelled=bool(job.cancel))
    if probe and not probe.uses_attempt and not sequences.holds_back(tx, job.seq):
        assert isinstance(outcome, Retried)
        outcome = _forgive(tx, job, outcome, probe.circuit)
    return _Unfinished(job, outcome, is_limited, is_behind_circuit=bool(probe))


def _apply(
    tx: QueueTransaction, unfinished: Sequence[_Unfinished], retention: RetentionPeriods, *, on_dead: bool
) -> list[ResultCode]:
    pairs = [(one.job, one.outcome) for one in unfinished]
    limited = {one.job.seq for one in unfinished if one.is_limited}
    codes = outcomes.apply(tx, pairs, retention, on_dead=on_dead, limited=limited)
    for position, one in enumerate(unfinished):
        if one.is_behind_circuit and codes[position] is ResultCode.DEAD:
            codes[position] = ResultCode.DEAD_BEHIND_CIRCUIT
    return codes


def _forgive(tx: QueueTransaction, job: JobRecord, outcome: Retried, circuit: str) -> Retried:
    """Keep a failure behind an open circuit from using an attempt."""
    job.forgiven += 1
    # With this record, the job can give up during its backoff.
    permits.write(tx, job.id, permits.Permit(permits.ADMITTED, job.attempts, 0, probes=permits.FAILED + circuit))
    return outcome._replace(max_attempts=MAX_INTEGER)


def admit(
    tx: QueueTransaction, worker: str, admissions: Sequence[Admission], retention: RetentionPeriods, *, again: bool
) -> list[ResultCode]:
    """Decide whether claimed jobs may start. A job that may not uses no permit. See `Store.admit`."""
    jobs = _verify(damage.held_jobs(tx, worker), [admission.claim for admission in admissions])
    not_held = ResultCode.SETTLED if again else ResultCode.STALE
    codes = [ResultCode.OK if job else not_held for job in jobs]
    if not any(jobs):
        return codes
    refused: dict[int, tuple[JobRecord, Parked | Superseded]] = {}
    for position, job in enumerate(jobs):
        if job:
            code = codes[position] = _admit(tx, job, admissions[position])
            if code in (ResultCode.PARKED, ResultCode.SUPERSEDED):
                refused[position] = job, Parked() if code is ResultCode.PARKED else Superseded()
    tx.counters["n_active"] -= len(refused)
    for position, code in zip(refused, outcomes.apply(tx, refused.values(), retention), strict=True):
        codes[position] = ResultCode.PARKED if code is ResultCode.OK else code
    limiter.update(tx)
    # Every job may bring a new limiter, so unused ones are deleted at least as fast.
    limiter.sweep(tx, 10 + 2 * len(admissions))
    return codes


def _admit(tx: QueueTransaction, job: JobRecord, admission: Admission) -> ResultCode:
    permit = limiter.read_permit(tx, job.id)
    if permit and permit.state == permits.ADMITTED and permit.token == job.attempts:
        return ResultCode.OK
    call = unique.debounced_call(tx, job)
    # `outcomes` ends a cancelled job, whatever its outcome.
    if job.cancel or (call and unique.is_superseded(tx, job.id, call)):
        return ResultCode.SUPERSEDED
    code = limiter.admit(tx, admission, permit)
    if call and code is ResultCode.OK:
        unique.record_start(tx, call)
    return code
