"""The outcomes of each schedule's latest runs, and its last success.

They are kept apart from the run history, which is bounded. A stored schedule has them in its record. A declared one
does not, because 0.2.0 masters rewrite its record without the fields that they do not know. The process that has ended
an attempt writes its outcome afterwards.
"""

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from batchq import log
from batchq.core.formats.record import MAX_DISPLAY_MS
from batchq.core.formats.schedule import STORED_PREFIX, ScheduleChange, ScheduleRecord, scheduled_run, tick_job_id
from batchq.core.formats.states import ResultCode
from batchq.core.storage.store import Store
from batchq.core.util.json import orjson
from batchq.errors import InternalError, StoreError
from batchq.features.schedules import stored
from batchq.job import Buried, Completed, Lost, Outcome, Retried, Snoozed

#: The number of runs that are kept for each schedule.
KEPT = 10

_TICK = re.compile(r"@([0-9]{1,14})$")


class RunOutcome(NamedTuple):
    """The latest attempt of one run. Times are by the store's clock."""

    tick_ms: int
    job_id: str
    #: completed, retried, dead or cancelled.
    outcome: str
    ended_ms: int
    #: None if the handler did not start, or its worker died.
    duration_ms: int | None = None


class Outcomes(NamedTuple):
    """Stored as a JSON object, in which each run is an array."""

    #: Newest tick first.
    runs: tuple[RunOutcome, ...] = ()
    success_ms: int = 0

    def with_runs(self, runs: Sequence[RunOutcome], success_ms: int = 0) -> Outcomes:
        by_job = {run.job_id: run for run in (*self.runs, *runs)}
        successes = (run.ended_ms for run in runs if run.outcome == "completed")
        return Outcomes(
            tuple(sorted(by_job.values(), reverse=True)[:KEPT]), max(self.success_ms, success_ms, *successes)
        )

    def pack(self) -> bytes:
        return orjson.dumps({"runs": list(map(list, self.runs)), "success_ms": self.success_ms})


def parse_outcomes(data: bytes) -> Outcomes:
    """Parse a schedule's record of outcomes. A missing or damaged record reads as an empty one."""
    try:
        fields = orjson.loads(data)
        runs = (
            RunOutcome(_ms(tick), str(job_id), str(outcome), _ms(ended), None if duration is None else _ms(duration))
            for tick, job_id, outcome, ended, duration, *_ in fields["runs"]
        )
        return Outcomes(tuple(runs), _ms(fields["success_ms"]))
    except ValueError, LookupError, TypeError:
        return Outcomes()


def _ms(value: object) -> int:
    if type(value) is not int or not 0 <= value < MAX_DISPLAY_MS:
        raise ValueError("invalid time")
    return value


def copy_outcomes(store: Store, name: str, source: str, target: str) -> None:
    """Keep the outcomes of a schedule that has moved to another queue."""
    with _logging_failure(target):
        # This change does nothing, and its reply contains the record.
        [(_, data)] = store.schedule(source, [ScheduleChange(name, b"", b"", of_outcomes=True)])
        add_outcomes(store, target, name, *parse_outcomes(data))


def add_outcomes(store: Store, queue: str, name: str, runs: Sequence[RunOutcome], success_ms: int = 0) -> None:
    """Merge runs into a schedule's outcomes. This is safe to repeat."""
    code, data = ResultCode.STALE, b""
    while code is ResultCode.STALE:
        merged = parse_outcomes(data).with_runs(runs, success_ms).pack()
        [(code, data)] = store.schedule(queue, [ScheduleChange(name, data, merged, of_outcomes=True)])


def record_attempt(store: Store, outcome: Outcome, code: ResultCode, duration_ms: float | None = None) -> None:
    """Record an outcome that the store has answered with `code`, if its job is a scheduled run."""
    claim = outcome.claim
    if (run := scheduled_run(claim.row)) is None:
        return
    is_stored = "stored" in orjson.loads(claim.row)
    is_parked = isinstance(outcome, Snoozed) and outcome.error and code is ResultCode.OK
    # No deployment checks a stored schedule's handler, so a run that waits for newer code counts as a failure.
    name = "retried" if is_stored and is_parked else _name_of(outcome, code)
    if name:
        schedule, tick_ms = run
        duration = None if duration_ms is None else round(duration_ms)
        with _logging_failure(claim.queue):
            ended = RunOutcome(tick_ms, claim.id, name, store.estimate_now_ms(claim.queue), duration)
            if is_stored:
                _add_stored_outcome(store, claim.queue, schedule, ended)
            else:
                add_outcomes(store, claim.queue, schedule, [ended])


def _add_stored_outcome(store: Store, queue: str, name: str, run: RunOutcome) -> None:
    def add(record: ScheduleRecord) -> ScheduleRecord:
        return record._replace(outcomes=parse_outcomes(record.outcomes.encode()).with_runs([run]).pack().decode())

    stored.update(store, name, add, queue)


def _name_of(outcome: Outcome, code: ResultCode) -> str | None:
    if code is ResultCode.DEAD_BEHIND_CIRCUIT:
        return "dead"
    if code in (ResultCode.DEAD, ResultCode.CANCELLED):
        return code.value
    if code not in (ResultCode.OK, ResultCode.SETTLED):
        return None
    if isinstance(outcome, Retried) and outcome.is_last and code is ResultCode.SETTLED:
        return "dead"
    return {Completed: "completed", Buried: "dead", Retried: "retried", Lost: "retried"}.get(type(outcome))


def record_expired(store: Store, queue: str, ids: Sequence[str]) -> None:
    """Record those of the expired jobs that are ticks. Their ids tell, so no job is read."""
    if not (ticks := {job_id: int(tick[1]) for job_id in ids if (tick := _TICK.search(job_id))}):
        return
    with _logging_failure(queue):
        names = {tick_job_id(name, max(ticks.values())).rpartition("@")[0]: name for name in store.schedules(queue)}
        now_ms, stored_queues = store.estimate_now_ms(queue), stored.stored_queues(store)
        for job_id, tick_ms in ticks.items():
            stem, run = job_id.rpartition("@")[0], RunOutcome(tick_ms, job_id, "dead", now_ms)
            if name := names.get(stem):
                add_outcomes(store, queue, name, [run])
            elif queue in stored_queues:
                _add_stored_outcome(store, queue, stem.removeprefix(STORED_PREFIX), run)


@contextmanager
def _logging_failure(queue: str) -> Iterator[None]:
    """Log a store error instead of raising it. An outcome that cannot be written must not hold up jobs."""
    try:
        yield
    except (StoreError, InternalError) as error:
        log.event("warning", "schedule_outcome_lost", queue=queue, error=str(error))
