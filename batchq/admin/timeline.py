"""A job's durable steps and signals, as `batchq show` and the dashboard present them."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, NamedTuple

from batchq.core.formats.payload import is_tagged_result
from batchq.core.formats.states import State
from batchq.core.formats.steps import is_never
from batchq.core.reporting.masking import MASK, hidden_fields, mask_text
from batchq.core.storage.store import Store
from batchq.core.util.text import plural
from batchq.features.steps.journal import SavedStep, Signal
from batchq.features.steps.queries import SavedCall, StepsView
from batchq.job import Job

UNREADABLE = "The saved value cannot be read."


class StepRow(NamedTuple):
    """A step, sleep or wait. Times are by the store's clock."""

    #: Counts from 1.
    position: int
    name: str
    kind: str
    state: str
    started_ms: int
    #: None while it waits.
    ended_ms: int | None
    #: While it waits, when it ends at the latest. None if it has no timeout.
    until_ms: int | None
    value: Any
    error: str


class CallRow(NamedTuple):
    """A row of the table of steps, in which an `invoke` is one row."""

    #: Counts the rows from 1.
    number: int
    step: StepRow
    #: The queue and the id of the child of an `invoke`.
    child: tuple[str, str] | None = None


class SignalRow(NamedTuple):
    name: str
    sent_ms: int
    value: Any


class Timeline(NamedTuple):
    """Builds the rows of a job's steps and signals."""

    job: Job
    #: Masks a job. It gets each value as the job's result, and each failure as its only error.
    mask: Callable[[Job], Job]

    def step(self, position: int, step: SavedStep) -> StepRow:
        ended_ms, until_ms = (None, step.ended_ms) if step.state == "waiting" else (step.ended_ms, None)
        if until_ms is not None and is_never(until_ms):
            until_ms = None
        try:
            value, error = (None, self._error(step.value)) if step.state == "failed" else (self._value(step), "")
        except ValueError, LookupError, TypeError:
            value, error = None, UNREADABLE
        kind, state = step.key.kind, step.state
        return StepRow(position, step.label, kind, state, step.started_ms, ended_ms, until_ms, value, error)

    def rows(self, store: Store, view: StepsView, start: int, stop: int) -> list[CallRow]:
        """Return a slice of the job's calls, with masked names. The last slice also has the step that has failed."""
        calls = enumerate(view.calls[start:stop], start + 1)
        rows = [CallRow(number, self._call(store, call), call.child) for number, call in calls]
        if stop >= len(view.calls) and (failed := self.failed_step(view.saved.steps)):
            rows.append(CallRow(len(view.calls) + 1, failed))
        return [row._replace(step=row.step._replace(name=mask_text(row.step.name))) for row in rows]

    def _call(self, store: Store, call: SavedCall) -> StepRow:
        """Return the row of a saved call.

        An `invoke` has its child's current state, which the parent may not know yet.
        """
        step, end = call.step, call.child_end
        if call.child is None:
            return self.step(call.position, step)
        if end and step.state in ("waiting", "cancelled"):
            step = step._replace(state="failed" if end.is_failure else "completed", ended_ms=end.sent_ms, data=end.data)
        row = self.step(call.position, step)._replace(kind="invoke")
        if step.state == "completed":
            return row
        if child := store.get(*call.child):
            state: str = child.state.value
        else:
            state = _state_at(end) if end else row.state
        is_outdated = row.error and child and state != "dead"
        return row._replace(state=state, error=f"Before its requeue: {row.error}" if is_outdated else row.error)

    def failed_step(self, steps: Sequence[SavedStep]) -> StepRow | None:
        """Return the step whose exception ended the last failed attempt, unless the job has got past it."""
        job, error = self.job, self.job.errors[0] if self.job.errors else {}
        name, ended_ms = error.get("step"), error.get("at_ms")
        is_saved = any(one.label == name for one in steps)
        is_past = job.state is State.COMPLETED or job.waits_for is not None or is_saved
        if is_past or not isinstance(name, str) or not isinstance(ended_ms, int):
            return None
        # Only the start of the attempt is stored. The step began after those that the attempt saved.
        times = (error.get("started_ms"), *(one.ended_ms for one in steps))
        known_times = [ms for ms in times if isinstance(ms, int)]
        started_ms = max((ms for ms in known_times if ms <= ended_ms), default=ended_ms)
        attempts = job.attempt - 1 if job.state is State.ACTIVE else job.attempt
        text = self._masked(error) + (f" ({attempts} attempts)" if attempts > 1 else "")
        return StepRow(len(steps) + 1, name, "step", "failed", started_ms, ended_ms, None, None, text)

    def signal(self, signal: Signal) -> SignalRow:
        try:
            return SignalRow(signal.name, signal.sent_ms, self._value(signal))
        except ValueError:
            return SignalRow(signal.name, signal.sent_ms, UNREADABLE)

    def _value(self, saved: SavedStep | Signal) -> Any:
        if (value := saved.value) is None:
            return None
        job = replace(self.job, result=value, tagged_result=is_tagged_result(saved.data))
        # A value may repeat arguments that the job hides.
        return MASK if hidden_fields(self.job.metadata) else self.mask(job).result

    def _error(self, failure: dict[str, Any]) -> str:
        error = {"kind": failure["classes"][0][1], "error": failure["message"], "attempt": 0, "at_ms": 0, "trace": ""}
        return self._masked(error)

    def _masked(self, error: dict[str, Any]) -> str:
        shown = self.mask(replace(self.job, errors=(error,))).errors
        return f"{shown[0].get('kind', 'Error')}: {shown[0].get('error', '')}" if shown else MASK


def _state_at(end: Signal) -> str:
    """Return the state in which a child has ended."""
    if not end.is_failure:
        return "completed"
    with suppress(ValueError, LookupError, TypeError):
        if (reason := end.value["reason"]) in ("cancelled", "missing"):
            return str(reason)
    return "dead"


def describe_cancellation(job: Job, view: StepsView) -> str:
    """Name the children that a cancelled job waits for. Returns "" if there are none."""
    waiting = [call for call in view.calls if call.step.state == "waiting"]
    unfinished = [call for call in waiting if call.child_end is None]
    children = [f"{mask_text(call.step.label)} ({call.child[1]})" for call in unfinished if call.child]
    if not (children and view.is_cancelled and job.waits_for):
        return ""
    names = ", ".join(children[:3]) + (f" and {len(children) - 3:,} more" if len(children) > 3 else "")
    return (
        f"It was cancelled, and waits for the end of {plural(len(children), 'child job')}: {names}. "
        "A purge ends it at once, but skips its compensation."
    )
