"""Reads a job's steps and signals for tools, and builds the entry that restarts a job."""

import shlex
from typing import NamedTuple

from batchq.core.formats.states import State
from batchq.core.formats.steps import child_of, pack_entry
from batchq.core.reporting.masking import mask_text
from batchq.core.storage.store import Store
from batchq.core.util.json import orjson
from batchq.errors import ConfigError
from batchq.features.steps.journal import Journal, SavedStep, Signal
from batchq.job import Job


class SavedSteps(NamedTuple):
    """A job's steps in the order in which they were saved, and the signals that it has not received, oldest first."""

    steps: list[SavedStep]
    signals: list[Signal]
    #: Whether a part of the journal cannot be read.
    is_damaged: bool = False


class SavedCall(NamedTuple):
    """One call of a handler. An `invoke` is saved as a step that enqueues the child, and a wait for its end."""

    #: Of its first saved step, counted from 1.
    position: int
    #: For an `invoke`, this has the key and the start of the step, and the outcome of the wait.
    step: SavedStep
    #: The queue and the id of the child of an `invoke`.
    child: tuple[str, str] | None = None
    #: The child's end, whether or not the parent has received it.
    child_end: Signal | None = None


class StepsView(NamedTuple):
    """A job's journal, as it is stored and as the handler's calls."""

    saved: SavedSteps
    calls: list[SavedCall]
    is_cancelled: bool = False


def saved_steps(store: Store, job: Job) -> SavedSteps:
    return view_steps(store, job).saved


def view_steps(store: Store, job: Job) -> StepsView:
    if not job.has_steps:
        return StepsView(SavedSteps([], []), [])
    now_ms, entries = store.steps(job.queue, job.id)
    journal = Journal(entries)
    steps = []
    for key, step in journal.steps.items():
        is_sleeping = key.kind == "sleep" and step.state == "waiting"
        if is_sleeping and (step.ended_ms or 0) <= now_ms:
            step = step._replace(state="completed")
        steps.append(step)
    saved = SavedSteps(steps, journal.signals(), bool(journal.damaged))
    is_cancelled = journal.is_cancelled or journal.cancellation is not None
    return StepsView(saved, _calls(steps, journal.children), is_cancelled)


def _calls(steps: list[SavedStep], child_ends: dict[str, Signal]) -> list[SavedCall]:
    """Join each wait for a child to the step that has returned the name of its signal."""
    all_waits = (one for one in steps if one.key.kind == "wait")
    waits = {orjson.dumps(one.key.name): one for one in all_waits if child_of(one.key.name)}
    calls, joined = [], set()
    for position, step in enumerate(steps, 1):
        if step.key.kind == "step" and (wait := waits.pop(step.data, None)):
            joined.add(wait.key)
            invoke = wait._replace(key=step.key, started_ms=step.started_ms)
            calls.append(SavedCall(position, invoke, child_of(wait.key.name), child_ends.get(wait.key.name)))
        elif step.key not in joined:
            calls.append(SavedCall(position, step))
    return calls


def renamed_wait_hint(job: Job, steps: list[SavedStep]) -> str:
    """Return the advice for a job that waits for another signal than it was sent, or "" if it waits for none."""
    signals = job.waits_for or ()
    names = [name for name in signals if not child_of(name)]
    waiting = [one for one in steps if one.state == "waiting"]
    waits = [one for one in waiting if one.key.kind == "wait"]
    labels = [one.label for one in waits if one.key.name in names]
    if not labels:
        return ""
    label = mask_text(labels[0]) if len(labels) == 1 else "OLD_NAME"
    command = shlex.join(["batchq", "requeue", job.id, "-q", job.queue, "--from-step", label])
    return f"If a deployment has renamed the wait, `{command}` makes the job use the new name."


def has_timed_out(store: Store, job: Job, name: str) -> bool:
    """Return whether the job's latest wait of this name has passed its timeout, even if no worker has noticed yet."""
    waits = [step for step in saved_steps(store, job).steps if (step.key.kind, step.key.name) == ("wait", name)]
    if not waits:
        return False
    last = waits[-1]
    if last.state == "waiting":
        return last.ended_ms is not None and last.ended_ms < store.now_ms()
    return last.state == "timed_out"


def restart_entry(store: Store, job: Job, from_step: str) -> bytes:
    """Return the entry that discards a step and the later ones. Raises ConfigError for an unknown step."""
    steps = saved_steps(store, job).steps
    if job.state is State.DELAYED:
        for step in steps:
            if step.label != from_step or step.key.kind == "step":
                continue
            # This frees a job from a sleep or a wait, and keeps what its other tasks have done since.
            if step.state == "waiting" or step is steps[-1]:
                return pack_entry("restart", step="", only=[*step.key])
    labels = [step.key.label for step in steps]
    if from_step not in labels:
        known = f"Its last steps are {', '.join(map(repr, labels[-10:]))}." if labels else "It has none."
        raise ConfigError(f"Job {job.id} has no saved step {from_step!r:.250}. {known}")
    return pack_entry("restart", step=from_step)
