"""What tools call a delayed job that sleeps, waits for a signal or needs a deployment."""

from collections.abc import Sequence
from typing import Any, Literal, get_args

from batchq.core.formats.states import State
from batchq.core.formats.steps import child_of
from batchq.core.reporting.masking import mask_text
from batchq.errors import StepsMismatch, UnknownHandler
from batchq.job import Job, QueueStats

Status = Literal["sleeping", "waiting", "parked"]
STATUSES: tuple[Status, ...] = get_args(Status)

#: An error explains a delay only if it asked for this due time, give or take this much skew between clocks.
_MAX_SKEW_MS = 60_000


def delaying_error(job: Job) -> dict[str, Any] | None:
    """Return the last error of a delayed job, unless the job has been delayed again since."""
    error = job.errors[0] if job.errors and job.waits_for is None else {}
    at_ms, delay_ms = error.get("at_ms"), error.get("delay_ms") or 0
    return error if isinstance(at_ms, int) and job.since_ms <= at_ms + delay_ms + _MAX_SKEW_MS else None


def needs_deployment(job: Job) -> Literal["unknown_handler", "bad_arguments", "changed_steps"] | None:
    """Return the cause if a worker has postponed this job because its code cannot run it."""
    return _cause_of_parking(job) if job.state is State.DELAYED else None


def _cause_of_parking(job: Job) -> Literal["unknown_handler", "bad_arguments", "changed_steps"] | None:
    error = delaying_error(job)
    if error is None or error.get("attempt") != 0 or "delay_ms" not in error:
        return None
    if error.get("kind") == StepsMismatch.__name__:
        return "changed_steps"
    return "unknown_handler" if error.get("kind") == UnknownHandler.__name__ else "bad_arguments"


def is_editable(job: Job) -> bool:
    """Whether the job is dead, or parked for its arguments before its first step, even if its next check is due."""
    if job.state in (State.DELAYED, State.PENDING):
        return _cause_of_parking(job) == "bad_arguments" and not job.has_steps
    return job.state is State.DEAD


def intended_handler(job: Job) -> str | None:
    """Return "add" for a parked job named "tasks.add", if the worker's stored error suggests that handler."""
    name = job.job.rpartition(".")[2]
    is_unknown = needs_deployment(job) == "unknown_handler"
    return name if is_unknown and str(job.errors[0].get("error")).endswith(f"did you mean {name}?") else None


def may_have_statuses(stats: QueueStats) -> bool:
    """Return whether any of the queue's jobs may have a status.

    A job that sleeps, waits or is parked was snoozed, and is delayed without being blocked or limited.
    """
    return bool(stats.totals["snoozed"]) and stats.counts["delayed"] > stats.blocked + stats.limited


def status_of(job: Job) -> Status | None:
    if job.waits_for is not None:
        return "waiting" if job.waits_for else "sleeping"
    return "parked" if needs_deployment(job) else None


def describe_status(job: Job) -> str | None:
    """Return the job's status and the signals that it waits for, as in "waiting for approval"."""
    return describe_waits(job.waits_for) if job.waits_for else status_of(job)


def describe_waits(signals: Sequence[str]) -> str:
    # Each child has a signal of its own, so they share one name here.
    first, *others = dict.fromkeys("children" if child_of(name) else name for name in signals)
    return mask_text(f"waiting for {first}" + (f" or {len(others):,} more" if others else ""))


def is_celery_task(job: Job) -> bool:
    """Return whether a job has a Celery message or, like a periodic task, only the Celery adapter's checkpoint."""
    if isinstance(message := job.metadata.get("celery"), dict) and "envelope" in message:
        return True
    return isinstance(job.cursor, dict) and job.cursor.keys() >= {"token", "due", "changes", "seen", "outcome"}
