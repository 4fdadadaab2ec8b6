"""A run: the record that one attempt of a job leaves in its queue's history."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field, fields
from typing import Any, Literal

from batchq.core.selection import host_of

#: How much of an attempt is recorded. "minimal" leaves out the arguments, the result, the error message and the log.
HistoryLevel = Literal["full", "minimal", "off"]

#: "interrupted" attempts were stopped by a shutdown. The outcome of a "discarded" one came after its job had been
#: given to another worker.
OUTCOMES = ("completed", "retried", "dead", "snoozed", "interrupted", "cancelled", "superseded", "discarded")


@dataclass(frozen=True, slots=True)
class Run:
    """One attempt. Long values are shortened, and end with "…"."""

    job_id: str
    queue: str
    handler: str
    #: "completed", "retried", "dead", "snoozed", "interrupted", "cancelled", "superseded" or "discarded".
    outcome: str
    attempt: int
    #: The fencing token, which is different for each run of a job.
    token: int
    worker: str
    enqueued_ms: int
    #: By the worker's clock.
    started_ms: int
    #: How long the job had been ready.
    wait_ms: int
    duration_ms: float
    #: None if the worker died.
    cpu_ms: float | None
    group: str = ""
    sequence: str = ""
    args: list[Any] = field(default_factory=list)
    kwargs: dict[str, Any] = field(default_factory=dict)
    result: Any = None
    #: The exception's type and message.
    error_kind: str = ""
    error: str = ""
    #: The last lines that the handler logged or printed.
    logs: tuple[str, ...] = ()
    #: What the handler added with `current_job().annotate`.
    details: dict[str, Any] = field(default_factory=dict)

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
    #: "completed", or "other" for the attempts that did not complete.
    kind: str
    #: The dropped runs ended at or before this time.
    until_ms: int

    @property
    def subject(self) -> str:
        runs = "completed runs" if self.kind == "completed" else "failed and other runs"
        return f"{runs} of {self.handler} in queue {self.queue}"


class Runs(list[Run]):
    """What `App.runs` returns. `gaps` is empty unless runs that might have matched have been dropped."""

    def __init__(self, runs: Iterable[Run] = (), gaps: Iterable[HistoryGap] = (), unexamined: int = 0) -> None:
        super().__init__(runs)
        #: The most recent first.
        self.gaps = list(gaps)
        #: How many runs `argument` left out because their handler is unknown, or their arguments are incomplete.
        self.unexamined = unexamined
