"""Explains why pending and delayed jobs have not started."""

import shlex
from collections.abc import Collection, Sequence
from functools import cached_property
from typing import Any, Literal, NamedTuple

from batchq.core.formats.states import State
from batchq.core.formats.steps import child_of
from batchq.core.reporting.masking import mask_text
from batchq.core.reporting.status import delaying_error, intended_handler, is_editable, needs_deployment
from batchq.core.storage.gates import OPEN, PROBING, GateState, Limiter
from batchq.core.storage.store import MAX_JOBS, Store
from batchq.core.util.text import plural, span
from batchq.job import Job
from batchq.stores.readers import map_queues

Cause = Literal[
    "rate",
    "concurrency",
    "circuit",
    "sequence",
    "paused",
    "no_pool",
    "unknown_handler",
    "bad_arguments",
    "changed_steps",
    "sleep",
    "signal",
    "retry",
    "delay",
    "ready",
]

_PARKED = {
    "unknown_handler": "The workers do not know its handler",
    "bad_arguments": "Its handler does not accept its arguments",
    "changed_steps": "Its handler does not fit its saved steps",
}


class WaitReason(NamedTuple):
    cause: Cause
    #: One sentence. It quotes neither an error nor a limiter's name, which may contain arguments.
    text: str
    #: A command that shows or removes the cause, or "".
    command: str = ""
    #: When the job will be ready. None if that is unknown, or if it could not start then.
    due_ms: int | None = None
    limiter: Limiter | None = None
    #: Whether skipping the job's delay would make it pending.
    can_run_now: bool = False
    #: Whether a dead job has halted its sequence.
    is_halted: bool = False

    def as_dict(self) -> dict[str, Any]:
        fields = {name: value for name, value in self._asdict().items() if name != "is_halted"}
        return fields | {"limiter": self.limiter and self.limiter.gate.name}


def served_queues(store: Store) -> set[str]:
    return {name for master in store.masters() for name in master.get("queues", ())}


def explain_waits(store: Store, jobs: Sequence[Job], served: Collection[str] | None = None) -> list[WaitReason | None]:
    """Return why each job waits, or None if it is neither pending nor delayed. This reads each queue a few times.

    `served` has the queues that count as having a pool, if the caller knows them.
    """
    waiting = [job for job in jobs if job.state in (State.PENDING, State.DELAYED)]
    if not waiting:
        return [None] * len(jobs)
    now_ms, served = store.now_ms(), served_queues(store) if served is None else served

    def read(name: str) -> tuple[str, _Queue]:
        return name, _Queue(
            store, name, [job for job in waiting if job.queue == name], now_ms, is_served=name in served
        )

    queues = dict(map_queues(store, read, {job.queue for job in waiting}))
    return [queues[job.queue].explain(job) if job.state in (State.PENDING, State.DELAYED) else None for job in jobs]


class _Queue:
    """Explains the waiting jobs of one queue."""

    def __init__(self, store: Store, name: str, jobs: Sequence[Job], now_ms: int, *, is_served: bool) -> None:
        self._store, self._name, self._now_ms, self._is_served = store, name, now_ms, is_served
        self._stats = store.stats(name)
        delayed = [job.id for job in jobs if job.state is State.DELAYED]
        self._awaited = store.monitor().limiters_of(name, delayed) if delayed else {}

    @cached_property
    def _limiters(self) -> dict[str, GateState]:
        return {gate.name: gate for gate in self._store.gates(self._name)}

    @cached_property
    def _halting(self) -> dict[str, str]:
        """Map halted sequences to their dead jobs."""
        monitor = self._store.monitor()
        ids = monitor.halted(self._name, MAX_JOBS) if self._stats.halted else []
        return {job.sequence: job.id for job in monitor.read(self._name, ids)}

    def explain(self, job: Job) -> WaitReason:
        own = self._own_cause(job)
        if self._stats.paused:
            queue = WaitReason("paused", "its queue is paused", f"batchq resume {self._name}")
        elif not self._is_served:
            queue = WaitReason("no_pool", "no pool serves its queue", f"batchq start -q {self._name}")
        else:
            return own._replace(text=f"{own.text}.")
        if own.cause in ("ready", "retry", "delay"):
            return queue._replace(text=f"{own.text}, but {queue.text}.", can_run_now=own.can_run_now)
        return own._replace(text=f"{own.text}, {'but' if own.cause in ('sleep', 'signal') else 'and'} {queue.text}.")

    def _own_cause(self, job: Job) -> WaitReason:
        if job.state is State.PENDING:
            return WaitReason("ready", "Waits for a worker", "batchq workers")
        if job.blocked:
            return self._sequence_cause(job)
        if job.id in self._awaited and (gate := self._limiters.get(self._awaited[job.id])):
            cause, text = self._limit(gate)
            return WaitReason(cause, text, f"batchq limits -q {self._name}", limiter=Limiter(self._name, gate))
        if meant := intended_handler(job):
            text = f"The workers know its handler only as {meant}, so enqueue it under that name"
            return WaitReason("unknown_handler", text, "batchq check --replay", can_run_now=True)
        if missing := needs_deployment(job):
            text = f"{_PARKED[missing]}, so it needs a deployment"
            if is_editable(job):
                text += " or an edit of its arguments"
            return WaitReason(missing, text, "batchq check --replay", can_run_now=True)
        if job.waits_for is not None:
            return self._suspension_cause(job, job.waits_for)
        when = self._when_due(job)
        if job.attempt and delaying_error(job):
            return WaitReason("retry", f"Attempt {job.attempt + 1} is due {when}", "", job.since_ms, can_run_now=True)
        return WaitReason("delay", f"Due {when}", "", job.since_ms, can_run_now=True)

    def _sequence_cause(self, job: Job) -> WaitReason:
        if dead := self._halting.get(job.sequence):
            text = f"Its sequence is halted by the dead job {dead}"
            return WaitReason("sequence", text, f"batchq show {dead}", is_halted=True)
        command = f"batchq jobs -q {self._name} --sequence={shlex.quote(job.sequence)}"
        return WaitReason("sequence", "Waits for the earlier jobs of its sequence", command)

    def _suspension_cause(self, job: Job, waits_for: Sequence[str]) -> WaitReason:
        """Describe a job that sleeps, or waits for children or signals."""
        when = self._when_due(job)
        due_ms = None if job.waits_indefinitely else job.since_ms
        if not waits_for:
            text = f"Sleeps, and resumes {when}" if due_ms else "Sleeps indefinitely"
            return WaitReason("sleep", text, shlex.join(["batchq", "run-now", job.id]), due_ms, can_run_now=True)
        if all(map(child_of, waits_for)):
            queue, child_id = child_of(waits_for[0]) or ("", "")
            text = f"Waits for {plural(len(waits_for), 'child job')}"
            # Its due time is only a check that the children still exist.
            return WaitReason("signal", text, shlex.join(["batchq", "show", child_id, "-q", queue]))
        names = [mask_text(name) for name in waits_for if not child_of(name)]
        signal = f"the signal {' or '.join(map(repr, names[:3]))}"
        if len(names) > 3:
            signal += f" or {len(names) - 3:,} more"
        if due_ms and due_ms <= self._now_ms and len(names) == len(waits_for):
            return WaitReason("signal", f"Its wait for {signal} has timed out, so it resumes now", "", due_ms)
        text = f"Waits for {signal}"
        text += f", and resumes {when} at the latest" if due_ms else ", with no timeout"
        return WaitReason("signal", text, shlex.join(["batchq", "signal", job.id, names[0]]), due_ms)

    def _when_due(self, job: Job) -> str:
        left_ms = job.since_ms - self._now_ms
        return f"in {span(left_ms)}" if left_ms > 0 else "now"

    def _limit(self, gate: GateState) -> tuple[Cause, str]:
        line = f" ({gate.waiting:,} jobs in line)" if gate.waiting > 1 else ""
        if gate.phase == OPEN and gate.until_ms > self._now_ms:
            return "circuit", f"Its circuit is open for another {span(gate.until_ms - self._now_ms)}{line}"
        if gate.phase in (OPEN, PROBING):
            return "circuit", f"Its circuit is open until a probe succeeds{line}"
        if gate.pace and not 0 < gate.limit <= gate.busy:
            return "circuit", f"Its circuit opened repeatedly, so its backlog is paced at {gate.pace:g} a second{line}"
        if gate.limit and (gate.busy >= gate.limit or not gate.rate):
            return "concurrency", f"Waits for a concurrency limit of {gate.limit:,}{line}"
        if gate.rate:
            return "rate", f"Waits for a rate limit of {gate.rate:,} per {span(gate.period_ms)}{line}"
        return "circuit", f"Waits for its turn after its circuit closed{line}"
