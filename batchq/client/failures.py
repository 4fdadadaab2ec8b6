"""The errors of a job that has no result."""

from typing import Any, Self

from batchq import context
from batchq.client.producer import Producer
from batchq.core.reporting.masked_jobs import mask_job
from batchq.core.reporting.masking import mask_named, mask_text
from batchq.core.reporting.selection import Outline
from batchq.core.util.text import abridge, escape_controls
from batchq.errors import BatchqError
from batchq.job import Job

#: The number of characters shown of each argument, and of all arguments.
_MAX_ARGUMENT, _MAX_ARGUMENTS = 200, 600


class RemoteTraceback(Exception):
    """The traceback of a job's last attempt, as the `__cause__` of the error that its caller gets."""


class JobFailure(BatchqError):
    """An error that shows a dead job's arguments and its worker's traceback."""

    _failed_job: Job | None = None
    _hides_arguments = False

    def _describe(self, job: Job | None) -> None:
        self._failed_job = job
        self._hides_arguments |= context.job_here() is not None
        if job is not None and job.errors and (trace := job.errors[0].get("trace")):
            worker = job.errors[0].get("worker") or "unknown"
            text = f"job {job.id} failed in worker {worker}\n{mask_text(str(trace)).rstrip()}"
            self.__cause__ = RemoteTraceback(escape_controls(text))

    def _for_caller(self, producer: Producer) -> Self:
        """Leave out the arguments if the history may not record them either, and return this error."""
        if (job := self._failed_job) is not None:
            self._hides_arguments |= (
                producer.registry.history_level(job.job, default=producer.settings.history) != "full"
            )
        return self

    def __setstate__(self, state: dict[str, Any] | None) -> None:
        """Restore `__cause__`, which pickle leaves out."""
        super().__setstate__(state)
        self._describe(self._failed_job)

    def _with_call(self, message: str) -> str:
        """Add the job's arguments, except inside another job, whose error is logged and stored."""
        # The error may come from one of the handler's threads. A worker formats it before it logs it outside the job.
        self._hides_arguments |= context.job_here() is not None
        if self._failed_job is None or self._hides_arguments:
            return message
        job = mask_job(self._failed_job)
        args, kwargs = mask_named(job.args), mask_named(job.kwargs)
        arguments = [*map(repr, args), *(f"{name}={value!r}" for name, value in kwargs.items())]
        text = abridge(", ".join(abridge(one, _MAX_ARGUMENT) for one in arguments), _MAX_ARGUMENTS)
        return f"{message}\nThe call was {escape_controls(f'{job.job}({text})')}"


class JobDead(JobFailure):
    """The job died, so it has no result. `job` holds its arguments and errors, and `reason` says why it died.

    The message has the class and text of its last error, and `__cause__` has the worker's traceback. The message also
    has the arguments, except inside another job, or if the handler is unknown or its `history` is not "full".
    Credentials in URLs are masked, and so are keywords and keys with names such as `password`.
    """

    def __init__(self, job: Job) -> None:
        failure = escape_controls(mask_text(Outline.of(job).failure)) if job.errors else ""
        super().__init__(
            f"job {job.id}: {job.job} is dead ({job.reason or 'unknown reason'}): {failure or 'no error text'}"
        )
        self.job = job
        self.reason = job.reason
        self.error = str(job.errors[0].get("error", "")) if job.errors else ""
        self._describe(job)

    def __str__(self) -> str:
        return self._with_call(super().__str__())


class ResultGone(BatchqError):
    """The result was not kept or has expired, or the job was cancelled or purged."""
