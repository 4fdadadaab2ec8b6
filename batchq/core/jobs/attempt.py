"""One attempt to run a job: its validated row, its limits, and the view that a batch handler gets."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from batchq.backoff import Curve
from batchq.context import add_details, metadata_of
from batchq.core.formats.record import MAX_INTEGER, parse_row, summarize
from batchq.core.formats.workflows import WorkflowAttempt
from batchq.core.handlers.registry import HandlerSpec, Registry
from batchq.core.reporting.masked_jobs import secrets_of_row
from batchq.core.reporting.scratch import Scratch
from batchq.core.reporting.secrets import Secrets
from batchq.core.storage.gates import LimiterSpec
from batchq.core.util.durations import Duration
from batchq.errors import Dead, Retry, Snooze
from batchq.job import Claim, Released


def parse_claim(claim: Claim) -> dict[str, Any]:
    """Decode and validate a claimed job. Raises ValueError."""
    if claim.damage:
        raise ValueError(claim.damage)
    row = parse_row(claim.row)
    if not 0 <= claim.forgiven < claim.token <= MAX_INTEGER:
        raise ValueError("the attempt counters are out of range")
    return row


class Prepared(NamedTuple):
    """A claimed job with a valid row and a known handler."""

    claim: Claim
    spec: HandlerSpec
    args: list[Any]
    kwargs: dict[str, Any]
    max_attempts: int
    timeout_ms: int
    keep_ms: int
    enqueued_ms: int
    scratch: Scratch
    #: When the job first became due, by the store's clock.
    ready_ms: int = 0
    #: The limiters that it has yet to pass.
    limiters: tuple[LimiterSpec, ...] = ()
    #: When it was admitted by a rate limiter, on the monotonic clock; 0 if it has none.
    admitted_ns: int = 0
    #: The job must not start at or after this time, by the store's clock.
    deadline_ms: int | None = None
    #: Set for a job of a workflow, and for a child.
    workflow: WorkflowAttempt | None = None
    #: Whether an override may give one of its limiters a rate, or a concurrency limit.
    has_rate_override: bool = False
    has_limit_override: bool = False
    #: The row's `typed` field, if the arguments have tags. They are then converted only when the handler is called.
    tagged: Sequence[object] = ()
    #: The worker's `Pack`, if the job holds many rows of an import.
    pack: Any = None
    #: See `Released.refund`.
    refund: tuple[int, ...] = ()
    #: Whether it is an imported row. Only its import converts it, because one cell does not show what 2.500 means.
    is_imported: bool = False

    @property
    def handler(self) -> str:
        return self.spec.name

    @property
    def secrets(self) -> Secrets:
        """They are read from the row, because the handler may have changed its arguments."""
        if self.scratch.secrets is None:
            self.scratch.secrets = secrets_of_row(self.claim.row, self.spec.types.positional)
        return self.scratch.secrets

    def unstarted(self) -> Released:
        """Return the outcome for a job whose handler was never called. It gives back what it took of its rates."""
        return Released(self.claim, refund=self.refund)

    @property
    def counted_attempt(self) -> int:
        """The number of this attempt. A saved step makes it the first."""
        return 1 if self.scratch.has_progress else self.claim.attempt

    @property
    def has_attempts_left(self) -> bool:
        return self.counted_attempt < self.max_attempts

    @property
    def rates(self) -> list[LimiterSpec]:
        """The limiters that have a rate, or may have one in the store."""
        return [limiter for limiter in self.limiters if limiter.rate or self.has_rate_override]

    @property
    def needs_admission(self) -> bool:
        """Also true if it may have waited at a limiter that has since been removed, whose waiting jobs must wake."""
        return bool(self.limiters) or (self.claim.forgiven > 0 and not self.admitted_ns)


#: The defaults of the fields of Prepared that follow `ready_ms`.
_LATER_FIELDS = tuple(Prepared._field_defaults.values())[1:]


def prepare_plain(claim: Claim, row: dict[str, Any], options: tuple[HandlerSpec, int, int, int]) -> Prepared:
    """Prepare a row without options. `options` are its handler, maximum attempts, timeout and retention."""
    args, kwargs, at_ms = row.get("args") or [], row.get("kwargs") or {}, row["t"]
    spec, max_attempts, timeout_ms, keep_ms = options
    values = claim, spec, args, kwargs, max_attempts, timeout_ms, keep_ms, at_ms, Scratch(), at_ms
    # Bypassing the named tuple's constructor saves a Python call per job.
    return tuple.__new__(Prepared, values + _LATER_FIELDS)


def is_exclusive(job: Prepared, registry: Registry) -> bool:
    """Return whether the job has a sequence, a unique key or a concurrency limit."""
    if job.has_limit_override or any(limit.limit for limit in registry.limits_of(job.spec, job.claim.queue)):
        return True
    fields = summarize(job.claim.row).fields if b'"policy"' in job.claim.row else {}
    return bool(fields.get("sequence") or fields.get("unique"))


@dataclass(frozen=True, slots=True)
class RetryOptions:
    """The retry policy that the master applies to a reaped job."""

    max_attempts: int
    backoff: Curve
    #: The name and `history` option of its handler.
    handler: str = ""
    history: str = "off"
    retries_timeout: bool = True
    is_durable: bool = False


NO_RESULT = object()


class BatchJob:
    """One job in the list passed to a batch handler.

    A job marked with `done`, `fail`, `retry`, `dead` or `snooze` keeps that outcome. The others complete if the
    handler returns, and fail if it raises. A timeout discards the marks of `done`, unless the handler has
    `catches_timeout=True`.

    Jobs share a call only if their timeouts are equal. Cancelling a job does not interrupt the call, which can still
    complete it. A shutdown that interrupts the call returns its jobs without using an attempt.
    """

    __slots__ = ("_job", "_result", "args", "kwargs")

    def __init__(self, job: Prepared) -> None:
        self.args: list[Any] = job.args
        self.kwargs: dict[str, Any] = job.kwargs
        self._job = job
        self._result: object = NO_RESULT

    def __repr__(self) -> str:
        return f"BatchJob(id={self.id!r}, args={self.args!r:.100}, kwargs={self.kwargs!r:.100})"

    @property
    def id(self) -> str:
        return self._job.claim.id

    @property
    def queue(self) -> str:
        return self._job.claim.queue

    @property
    def token(self) -> int:
        """The fencing token, see `CurrentJob`."""
        return self._job.claim.token

    @property
    def attempt(self) -> int:
        """The attempt number, starting at 1."""
        return self._job.claim.attempt

    @property
    def max_attempts(self) -> int:
        return self._job.max_attempts

    @property
    def enqueued_ms(self) -> int:
        return self._job.enqueued_ms

    @property
    def metadata(self) -> dict[str, Any]:
        """A copy of the metadata that middleware attached to this job."""
        return metadata_of(self._job.claim)

    def annotate(self, **details: object) -> None:
        """Add values to the record of this attempt. See `CurrentJob.annotate`."""
        add_details(self._job, details)

    def done(self, result: object = None) -> None:
        """Complete this job. `result` is stored if the handler keeps results."""
        self._result = result

    def fail(self, error: BaseException | str = "failed by the handler") -> None:
        """Fail this attempt. `Dead`, `Retry` and `Snooze` have the same effect as when they are raised."""
        self._result = error if isinstance(error, BaseException) else JobFailed(error)

    def retry(self, after: Duration | None = None, message: str = "") -> None:
        """Fail this attempt and retry in `after` seconds."""
        self.fail(Retry(message, after=after))

    def dead(self, reason: str = "given up by the handler") -> None:
        """Mark this job as dead, without further retries."""
        self.fail(Dead(reason))

    def snooze(self, after: Duration, message: str = "") -> None:
        """Run this job again in `after` seconds, without counting an attempt."""
        self.fail(Snooze(after, message))


class JobFailed(Exception):
    """The error recorded by `job.fail("message")`."""
