"""The application's handlers and calls, and what callers and handlers have observed of them."""

from dataclasses import dataclass, field
from math import inf
from typing import Any, NamedTuple

QUEUES = ("a", "b")


class Behavior(NamedTuple):
    """What one run does: return, fail, time out, raise Retry, raise Snooze, raise Dead or suspend."""

    kind: str
    after_s: float = 0


@dataclass(eq=False)
class Handler:
    name: str
    #: The arguments of `app.job`.
    options: dict[str, Any]
    #: The producer's handler object.
    job: Any = None

    @property
    def queue(self):
        return self.options["queue"]


@dataclass(eq=False)
class Call:
    """One call of a handler. Its number is its first argument, so a handler knows which call it runs."""

    number: int
    handler: Handler
    #: The second argument. Unique keys and limiter keys are derived from it.
    key: str
    #: "enqueue", "batch", "outbox", "committed" (sent by its producer at the commit), "map" or "workflow".
    route: str
    #: The behavior of each run. Further runs return.
    script: list[Behavior]
    by_keyword: bool
    options: dict[str, Any] = field(default_factory=dict)

    # What the caller saw.
    called_ms: float = 0
    answered_ms: float = inf
    #: "accepted", "refused", or "unknown" if the caller cannot tell.
    answer: str = "unknown"
    ref: Any = None
    has_caller: bool = True
    #: Whether it was ever known to be in the store.
    was_stored: bool = False
    is_duplicate: bool = False

    # What handlers saw.
    runs: list[Run] = field(default_factory=list)
    #: The runs that used an attempt, since the call or its last requeue.
    failures: int = 0
    #: "completed" or "dead", once a run has ended the job.
    ended: str | None = None
    #: The job may not start before the first time, and is due by the second.
    not_before_ms: float = 0
    due_by_ms: float = inf
    #: The store has suspended it, and no worker has claimed it since.
    is_suspended: bool = False

    # What operators and faults did.
    is_removed: bool = False
    requeued_ms: float | None = None
    changed_ms: float = 0
    #: Redis lost writes that concerned this call, so it may run again, or out of order. Or its attempts are unknown.
    is_disturbed: bool = False
    #: Redis may have lost the job itself.
    may_be_lost: bool = False

    def __str__(self):
        return f"#{self.number}"

    def option(self, name, default=None):
        return self.options.get(name, self.handler.options.get(name, default))

    @property
    def queue(self):
        return self.handler.queue

    @property
    def target(self):
        return self.handler.job.options(**self.options)

    @property
    def args(self):
        return (self.number,) if self.by_keyword else (self.number, self.key)

    @property
    def kwargs(self):
        return {"key": self.key} if self.by_keyword else {}

    @property
    def result(self):
        """Some results need tags, and some only look like one. NaN is left out, because it does not equal itself."""
        square = self.number**2
        return (square, [b"%d" % square, inf, 2**64 + square], square, {"$batchq": square})[self.number % 4]

    @property
    def can_wait(self):
        """Whether a caller can wait for its result."""
        return self.has_caller and self.ref is not None and self.option("result")

    @property
    def is_running(self):
        return bool(self.runs) and self.runs[-1].ended_ms is None

    def may_have_timed_out(self, now_ms):
        """Whether `expires` or a breaker's `give_up` may have ended the job, which no handler sees."""
        breaker, expires = self.option("breaker"), self.option("expires")
        if expires and self.requeued_ms is None:
            return now_ms >= self.called_ms + expires * 1000
        since_ms = self.requeued_ms or self.called_ms
        return bool(breaker and breaker.give_up) and now_ms >= since_ms + breaker.give_up * 1000

    def is_unfinished(self, now_ms):
        """Whether the job is certainly still waiting or running."""
        is_over = self.ended or self.is_removed or self.is_disturbed or self.may_have_timed_out(now_ms)
        is_own_job = not (self.is_duplicate or self.option("debounce"))
        return self.was_stored and is_own_job and not is_over


@dataclass(eq=False)
class Run:
    """One call of a handler's function. It lasts until its worker reports the outcome, or dies."""

    call: Call
    behavior: Behavior
    started_ms: float
    ended_ms: float | None = None
    #: When the store certainly had the outcome.
    recorded_ms: float = inf
