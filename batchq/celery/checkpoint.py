"""What a task's attempts have done so far, kept in the job's checkpoint.

The store accepts a checkpoint only from the worker that holds the job. So an attempt saves each step before it takes
it: a worker that has lost the job ends there, and the job's next attempt knows what is left to do.
"""

from dataclasses import dataclass, field
from itertools import takewhile
from typing import Any

from batchq.celery.messages import Record
from batchq.celery.outcomes import Outcome
from batchq.context import save_cursor_now, save_cursor_with_next
from batchq.core.storage.store import EnqueuedTotal
from batchq.job import Job
from batchq.system.identity import records_starts

#: The kinds of error that batchq records for a job whose run was cut short.
CRASHED, TIMED_OUT, LOST, INTERRUPTED = "WorkerCrashed", "JobTimeout", "WorkerLost", "Interrupted"

_Error = dict[str, Any]


@dataclass(slots=True)
class TaskCheckpoint:
    #: The parts of the message that retries have changed, or that were built for a periodic run.
    changes: Record = field(default_factory=dict)
    #: When a retry is due, from the task's request until the store has counted the attempt.
    retry_due: float | None = None
    has_started: bool = False
    outcome: Outcome | None = None
    #: The error that ended the previous attempt.
    last_error: _Error = field(default_factory=dict)
    #: Identifies the job's newest error when this attempt began.
    seen: list[Any] | None = None
    #: The job has been requeued, so the stored checkpoint no longer applies.
    is_reset: bool = False
    #: Whether every worker that has failed the job would have saved the task's start.
    knows_starts: bool = True
    #: How many of the latest attempts in a row were ended by the time limit.
    timeouts: int = 0

    @classmethod
    def of(cls, job: Job) -> TaskCheckpoint:
        checkpoint = cls(last_error=_last_error(job), seen=_identify(job.errors[0]) if job.errors else None)
        checkpoint.knows_starts = all(records_starts(error.get("worker", "")) for error in job.errors)
        checkpoint.timeouts = len(list(takewhile(lambda error: error["kind"] == TIMED_OUT, job.errors)))
        saved = job.cursor
        if not isinstance(saved, dict) or "changes" not in saved:
            return checkpoint
        if "seen" in saved:
            errors = list(takewhile(lambda error: _identify(error) != saved["seen"], job.errors))
            is_retry_open = bool(saved["token"]) and all(error["kind"] != "Retry" for error in errors)
            checkpoint.is_reset = any(_was_fatal(error, job) for error in errors)
        else:
            # batchq 0.3.0 saved only retries.
            is_retry_open = checkpoint.loss is not None and saved["token"] == job.attempts - 1
            checkpoint.is_reset = job.attempt == 1 and not is_retry_open
        if not checkpoint.is_reset:
            checkpoint.changes, checkpoint.has_started = saved["changes"], saved.get("started", False)
            checkpoint.retry_due = saved["due"] if is_retry_open else None
            checkpoint.outcome = saved_outcome(job)
        return checkpoint

    @property
    def is_settled(self) -> bool:
        """Whether the run has ended, with an outcome or a retry."""
        return self.outcome is not None or self.retry_due is not None

    @property
    def loss(self) -> tuple[str, str] | None:
        """The kind of error and its text, if the previous run was cut short."""
        if self.last_error.get("kind") in (CRASHED, TIMED_OUT, LOST, INTERRUPTED):
            return self.last_error["kind"], self.last_error["error"]
        # A job is released without an error if its worker was killed for another job, or could not reach the store.
        return (INTERRUPTED, "the worker ended before the task's outcome was recorded") if self.has_started else None

    @property
    def was_only_prefetched(self) -> bool:
        """Whether a task without acks_late was lost while it waited in a worker."""
        return self.last_error.get("kind") == LOST and self.knows_starts and not self.has_started

    def save(self, token: int, *, now: bool = True, total_of: str | None = None) -> EnqueuedTotal | None:
        """Save the task's checkpoint.

        With `now`, raises Yielded if this worker has lost the job.
        """
        cursor = {
            "token": 0 if self.retry_due is None else token,
            "due": self.retry_due,
            "changes": self.changes,
            "seen": self.seen,
            "started": self.has_started,
            "outcome": self.outcome and self.outcome._asdict(),
        }
        if now:
            return save_cursor_now(cursor, total_of)
        save_cursor_with_next(cursor)
        return None


def saved_outcome(job: Job) -> Outcome | None:
    fields = job.cursor.get("outcome") if isinstance(job.cursor, dict) and "seen" in job.cursor else None
    return Outcome(**fields) if fields else None


def was_requeued(job: Job) -> bool:
    """Return whether the job has died, and has not failed again since its requeue."""
    return bool(job.errors) and _was_fatal(job.errors[0], job)


def _identify(error: _Error) -> list[Any]:
    return [error.get("at_ms"), error.get("attempt"), error["kind"]]


def _last_error(job: Job) -> _Error:
    return job.errors[0] if job.errors and not _was_fatal(job.errors[0], job) else {}


def _was_fatal(error: _Error, job: Job) -> bool:
    """Return whether the job died of this error. It has then been requeued, which resets its counters."""
    if error["kind"] == INTERRUPTED:
        return False
    if "delay_ms" not in error:
        return True
    return job.lost == 0 if error["kind"] == LOST else error["kind"] in (CRASHED, TIMED_OUT) and job.attempt == 1
