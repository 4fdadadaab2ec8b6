"""A run: the record that one attempt of a job leaves in its queue's history."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, fields
from typing import Any, Literal

from batchq.core.reporting.selection import host_of

#: How much of an attempt is recorded. "minimal" leaves out the arguments, the result, the error message and the log.
HistoryLevel = Literal["full", "minimal", "off"]

#: "interrupted" attempts were stopped by a shutdown. The outcome of a "discarded" one came after its job had been
#: given to another worker.
OUTCOMES = (
    *("completed", "retried", "dead", "snoozed", "interrupted", "cancelled", "superseded", "discarded"),
    *("purged", "cancel_requested"),
)


@dataclass(frozen=True, slots=True)
class Run:
    """One attempt, or the removal of a job. Long values are shortened, and end with "…"."""

    job_id: str
    queue: str
    handler: str
    outcome: str
    """One of "completed", "retried", "dead", "snoozed", "interrupted", "cancelled", "superseded" or "discarded".
    A removal can also be "purged", or "cancel_requested" if a worker had the job.
    """
    attempt: int
    """0 for a removal."""
    token: int
    """The fencing token, which is different for each run of a job."""
    worker: str
    enqueued_ms: int
    started_ms: int
    """By the worker's clock."""
    wait_ms: int
    """How long the job had been ready."""
    duration_ms: float
    cpu_ms: float | None
    """None if the worker died."""
    group: str = ""
    sequence: str = ""
    args: list[Any] = field(default_factory=list)
    kwargs: dict[str, Any] = field(default_factory=dict)
    result: Any = None
    error_kind: str = ""
    """The exception's type and message."""
    error: str = ""
    logs: tuple[str, ...] = ()
    """The last lines that the handler logged or printed."""
    details: dict[str, Any] = field(default_factory=dict)
    """What the handler added with `current_job().annotate`."""
    has_arguments: bool = True
    """False if `args` and `kwargs` were not recorded, as with `history="minimal"`."""
    status: str = ""
    """Why a run is "snoozed", unless the handler raised `Snooze`: "sleeping", "waiting for NAME", "continued as
    new" or "parked".
    """

    @property
    def is_attempt(self) -> bool:
        """False if the job was cancelled, purged, superseded or expired outside an attempt. See `details["by"]`."""
        return self.token > 0

    @property
    def removal(self) -> str:
        """Describes a removal, as in "purged while dead by the dashboard (ann)". Empty for an attempt."""
        if self.is_attempt:
            return ""
        details = self.details
        verb = {"cancel_requested": "asked to stop", "dead": "ended"}.get(self.outcome, self.outcome)
        parts = (
            f"{verb} while {details['state']}" if "state" in details else verb,
            f" with {details['part_of']}" if "part_of" in details else "",
            f" by {details['by']}" if "by" in details else "",
            f", as one of {details['jobs']:,} jobs" if isinstance(details.get("jobs"), int) else "",
        )
        return "".join(parts)

    @property
    def host(self) -> str:
        return host_of(self.worker)

    @property
    def ended_ms(self) -> int:
        return self.started_ms + round(self.duration_ms)

    def as_dict(self) -> dict[str, Any]:
        """Return the run as a JSON-serializable dict with stable keys."""
        values = {one.name: getattr(self, one.name) for one in fields(self)}
        return values | {"host": self.host, "logs": list(self.logs)}


@dataclass(frozen=True, slots=True)
class HistoryGap:
    """Runs that the history has dropped, because of its size or their age. It has all later runs of the same kind."""

    queue: str
    handler: str
    """It is "*" if one command removed more jobs than are recorded."""
    kind: str
    """Either "completed", "other" for the attempts that did not complete, or "removed" for cancelled, purged and
    expired jobs.
    """
    until_ms: int
    """The dropped runs ended at or before this time."""

    @property
    def subject(self) -> str:
        runs = {"completed": "completed runs", "removed": "removed jobs"}.get(self.kind, "failed and other runs")
        return f"{runs}{'' if self.handler == '*' else f' of {self.handler}'} in queue {self.queue}"


class Runs(list[Run]):
    """What `App.runs` returns. `gaps` is empty unless runs that might have matched have been dropped."""

    def __init__(self, runs: Iterable[Run] = (), gaps: Iterable[HistoryGap] = (), unexamined: int = 0) -> None:
        super().__init__(runs)
        self.gaps = list(gaps)
        """The most recent first."""
        self.unexamined = unexamined
        """How many runs `argument` left out because their handler is unknown, or their arguments are incomplete."""


def final_state(runs: Sequence[Run]) -> str | None:
    """Return how a job that is no longer stored ended, given its runs, newest first. None means unknown."""
    # An earlier job may have had the same id.
    outcomes = [run.outcome for run in runs if run.enqueued_ms == runs[0].enqueued_ms]
    # A job can complete although it was asked to stop.
    last = next((outcome for outcome in outcomes if outcome != "cancel_requested"), None)
    if last in ("completed", "cancelled", "superseded", "purged"):
        return last
    return "cancelled" if "cancel_requested" in outcomes and last != "dead" else None
