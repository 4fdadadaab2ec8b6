"""Decides what an exception from a handler call means for the job."""

from __future__ import annotations

from traceback import walk_tb

from batchq.core.arity import innermost
from batchq.core.attempt import JobFailed, Prepared
from batchq.core.registry import HandlerSpec
from batchq.core.scratch import FailedStep
from batchq.errors import Continued, Dead, JobCancelled, JobTimeout, Retry, StepRetried


def is_retryable(spec: HandlerSpec, error: BaseException) -> bool:
    """Apply `retry_on` and `dead_on`. An exception group is retried only if each of its members would be."""
    if isinstance(error, (Retry, JobCancelled)):
        return True
    dead_on: tuple[type[BaseException], ...] = (Dead, *spec.dead_on)
    if isinstance(error, dead_on):
        return False
    if isinstance(error, BaseExceptionGroup):
        if spec.retry_on and isinstance(error, spec.retry_on):
            return error.subgroup(dead_on) is None
        return all(is_retryable(spec, inner) for inner in error.exceptions)
    return spec.retry_on is None or isinstance(error, (JobTimeout, JobFailed, *spec.retry_on))


def ending_of(job: Prepared, error: BaseException) -> BaseException:
    """Return the exception that decides the outcome of an attempt whose handler has raised `error`."""
    ended = error if job.scratch.ended is None else job.scratch.ended
    return (ended.__cause__ or ended) if type(ended) is StepRetried else ended


def ends_as_cancelled(error: BaseException) -> bool:
    """Whether this ends a job that has acted on its cancellation. Any other error is a failure of its compensation."""
    if isinstance(error, BaseExceptionGroup):
        return error.split(JobCancelled)[1] is None
    return isinstance(error, JobCancelled | Continued)


def failed_step(job: Prepared, error: BaseException) -> FailedStep | None:
    """Return the durable step that has raised this error or a member of this group, if one has."""
    found = [step for step in job.scratch.failed_steps.values() if step.error is error]
    if not found and isinstance(error, BaseExceptionGroup):
        found = [step for inner in error.exceptions if (step := failed_step(job, inner))]
    return found[0] if found else None


def is_signature_mismatch(job: Prepared, error: TypeError, message: str) -> bool:
    """Whether the handler never started because it does not take the job's arguments."""
    if job.spec.batch:
        return False
    function = innermost(job.spec.function)
    code = getattr(function, "__code__", None)
    if any(frame.f_code is code for frame, _ in walk_tb(error.__traceback__)):
        return False
    try:
        if (arity := job.spec.arity()) is not None:
            arity.check(job.args, job.kwargs)
    except TypeError:
        return True
    # Behind a decorator that takes any arguments, only Python's message shows which call failed.
    return code is not None and message.startswith(f"{function.__qualname__}() ")
