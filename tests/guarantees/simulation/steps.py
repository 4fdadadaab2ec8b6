"""Durable steps. Promise: a saved step does not run again, and each signal is received once, in order.

The promise has these rare exceptions, which docs/guarantees.md only summarizes:

- If Redis loses a job and the job is sent again, its steps run again, each with the same `step_key`. A row of an
  import, or a job from another program's inbox file, gets new keys instead.
- A Redis Cluster's failover can undo a step whose value a child on another node has already received, even with
  `enqueue_confirm`. The step runs again, but the child keeps the first value.
- If a loop resumes from a checkpoint and repeats a name, it gets an earlier step's result or signal again.
- A cancellation can end an undo that sleeps, waits or calls `invoke` after a failure. The pool then logs
  `step_not_undone`, unless the handler's `except` block has caught `SignalTimeout`.
"""

from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from math import inf
from typing import NamedTuple

from batchq import ResultCode, SignalRefused, SignalTimeout, StoreError, current_job
from batchq.errors import QueueFull, Suspended, Yielded
from tests.guarantees.simulation.calls import Behavior
from tests.guarantees.simulation.master import Master
from tests.guarantees.simulation.operators import Operators
from tests.guarantees.simulation.pool import Pool
from tests.guarantees.simulation.world import Part

NAMES = ("approval", "payment")


class Line(NamedTuple):
    """One call in a handler: a step, a sleep, or a wait with its timeout."""

    kind: str
    name: str
    seconds: float | None = None


@dataclass(eq=False)
class Signal:
    name: str
    value: int
    key: str | None
    #: The store received it between these times. The second is infinite if its sender got an error.
    from_ms: float
    by_ms: float = inf


@dataclass(eq=False)
class Procedure:
    """What one job does, and what its handler and its senders have observed. Lines are identified by position."""

    lines: list[Line]
    job_id: str | None = None
    results: dict = field(default_factory=dict)
    step_keys: dict = field(default_factory=dict)
    #: A sleep or a wait ends between these times.
    ends_from_ms: dict = field(default_factory=dict)
    ends_by_ms: dict = field(default_factory=dict)
    unreceived: list[Signal] = field(default_factory=list)
    keyed: list[Signal] = field(default_factory=list)
    #: The steps that the store had when the latest run began.
    saved: list = field(default_factory=list)
    #: The line at which the store has the job suspended.
    suspended_at: int | None = None
    #: The worker gave up a store call, so more may be saved than the handler has seen.
    is_uncertain: bool = False

    def label(self, position):
        number = Counter(line.name for line in self.lines[: position + 1])[name := self.lines[position].name]
        return name if number == 1 else f"{name}#{number}"

    def stored_signals(self, name):
        return [signal for signal in self.unreceived if signal.name == name and signal.by_ms < inf]


class Steps(Part):
    must_happen = (
        "step replayed",
        "sleep ends",
        "signal received",
        "signal times out",
        "signal during the suspension",
        "signal resumes a job",
    )

    def __init__(self, world):
        super().__init__(world)
        self._rate = self.rng.choice((0, 0.3, 0.7))
        self._procedures = {}
        self._values = count()
        #: Few jobs die before the last fault, so some are restarted afterwards.
        self._restarts_left = 5
        #: The line at which a run has suspended its job, until the store has that outcome.
        self._reached = {}

    def draw_call(self, call):
        # Maps and workflows cancel their own jobs, which this part would not see.
        if self.world.chance(self._rate) and not call.option("debounce") and call.route not in ("map", "workflow"):
            self.add_procedure(call, [self._draw_line() for _ in range(self.rng.randint(2, 5))])

    def add_procedure(self, call, lines):
        self._procedures[call] = Procedure(lines)

    def _draw_line(self):
        choice = self.rng.choice
        step, sleep = Line("step", choice(("charge", "ship"))), Line("sleep", "pause", choice((0.5, 3, 20)))
        wait = Line("wait", choice(NAMES), choice((None, 1, 10)))
        return choice((step, step, sleep, wait, wait))

    def on_answer(self, call):
        if call in self._procedures and call.was_stored and call.ref and call.ref.created and not call.ref.spooled:
            self._procedures[call].job_id = call.ref.id

    def _check(self, call, holds, promise, description):
        self.world.check(holds or call.is_disturbed, promise, f"{call} {description}")

    # -- the handler

    def in_handler(self, run, error):
        if (procedure := self._procedures.get(call := run.call)) is None:
            return
        procedure.job_id, procedure.suspended_at = current_job().id, None
        procedure.saved = self._saved(call)
        try:
            for position in range(len(procedure.lines)):
                self._call_line(run, position, error)
            procedure.is_uncertain = False
        except Yielded as ending:
            if run.ended_ms is not None:
                raise
            procedure.is_uncertain = not isinstance(ending, Suspended)
            self.world.log("gives up" if procedure.is_uncertain else "suspends", call)
            call.script.insert(0, run.behavior)
            run.behavior, call.not_before_ms = Behavior("suspend"), 0
            raise
        finally:
            if run.ended_ms is None:
                self._note_progress(call)

    def _note_progress(self, call):
        if self._saved(call) != self._procedures[call].saved:
            self.world.seen["progress renews attempts"] += call.failures > 0
            call.failures, call.changed_ms = 0, self.world.now_ms

    def _saved(self, call):
        found = self.world.operator.steps(self._procedures[call].job_id, call.queue)
        return [(step.key, step.key.kind == "sleep" or step.state) for step in found.steps]

    def _call_line(self, run, position, error):
        procedure = self._procedures[call := run.call]
        line, is_replay = procedure.lines[position], position in procedure.results
        result = self._step(run, position, error) if line.kind == "step" else self._wait(call, position)
        self._check(call, run.ended_ms is None, "only a job's holder saves steps", f"went on after line {position}")
        first = procedure.results.setdefault(position, result)
        self._check(call, result == first, "a replay gets the same values", f"got {result} after {first}")
        self.world.seen["step replayed"] += is_replay

    def _step(self, run, position, error):
        procedure, job, pool = self._procedures[call := run.call], current_job(), self.world.part(Pool)

        def function():
            self._check(call, position not in procedure.results, "a saved step runs once", f"repeats line {position}")
            key = procedure.step_keys.setdefault(position, job.step_key)
            self._check(call, job.step_key == key, "a step keeps its key", f"has a new one at line {position}")
            if error is not None and self.world.chance(0.5, "step fails"):
                self.world.log("step fails", call)
                raise error
            if pool.can_suspend and self.world.chance(0.1, "step outlasts its lease"):
                self.world.log("step outlasts its lease", call)
                self._note_progress(call)
                pool.suspend_handler()
            return next(self._values)

        return job.step(procedure.lines[position].name, function)

    def _wait(self, call, position):
        procedure, job, world = self._procedures[call], current_job(), self.world
        line = procedure.lines[position]
        duration_ms = inf if line.seconds is None else line.seconds * 1000
        procedure.ends_from_ms.setdefault(position, world.now_ms + duration_ms)
        result = None
        try:
            with suppress(SignalTimeout):
                if line.kind == "sleep":
                    job.sleep(line.name, line.seconds)
                else:
                    result = job.wait_for(line.name, timeout=line.seconds)
        except Suspended:
            procedure.ends_by_ms.setdefault(position, world.now_ms + duration_ms)
            self._check(call, position not in procedure.results, "a wait ends once", f"waits again at line {position}")
            self._reached[call.runs[-1]] = position
            raise
        if position not in procedure.results:
            self._check_ending(call, position, result)
        return result

    def _check_ending(self, call, position, value):
        procedure, world = self._procedures[call], self.world
        line, from_ms = procedure.lines[position], procedure.ends_from_ms[position]
        stored = procedure.stored_signals(line.name)
        if value is None:
            world.log("sleep ends" if line.kind == "sleep" else "signal times out", call)
            self._check(call, world.now_ms >= from_ms, "no sleep or wait ends early", f"left line {position}")
            is_missed = any(signal.by_ms < from_ms for signal in stored)
            self._check(call, not is_missed, "a signal in time wins", f"timed out at line {position}")
            return
        world.log("signal received", f"{call} {value}")
        signal = next((one for one in procedure.unreceived if (one.name, one.value) == (line.name, value)), None)
        self._check(call, signal is not None, "a signal is received once", f"received {value}")
        if signal is not None:
            procedure.unreceived.remove(signal)
            self._check(call, signal not in stored[1:], "signals keep their order", f"received {value} too early")
            is_late = signal.from_ms > procedure.ends_by_ms.get(position, inf)
            self._check(call, not is_late, "a late signal loses", f"received {value}")

    def on_end(self, run, how):
        if how != "suspend":
            self._reached.pop(run, None)
        elif run in self._reached and self.world.chance(0.2):
            # A drawn action seldom falls between the worker's last read and its outcome.
            self.send(self.world.operator, run.call, self.rng.choice(NAMES), has_key=True)

    def on_recorded(self, run):
        if (position := self._reached.pop(run, None)) is not None and run is run.call.runs[-1]:
            procedure = self._procedures[run.call]
            procedure.suspended_at, run.call.is_suspended = position, True
            has_signal = procedure.stored_signals(procedure.lines[position].name)
            run.call.due_by_ms = max(self.world.now_ms, 0 if has_signal else procedure.ends_by_ms[position])

    def after_tick(self):
        for call, procedure in self._procedures.items():
            is_due = procedure.suspended_at is not None and call.due_by_ms <= self.world.part(Master).swept_ms
            if is_due and call.is_unfinished(self.world.now_ms):
                job = self.world.operator.get(procedure.job_id, call.queue)
                self._check(call, job.waits_for is None, "a signal or the time resumes a job", "is still suspended")

    # -- senders and operators

    def actions(self):
        return {self.signal: 6, self.repeat_signal: 1, self.run_now: 2, self.restart: 2} if self._rate else {}

    def _some_call(self, matches):
        calls = [call for call, procedure in self._procedures.items() if procedure.job_id and matches(call, procedure)]
        return self.rng.choice(calls) if calls else None

    def signal(self):
        kinds = (lambda call, _: True, lambda call, _: call.is_running, lambda call, _: call.runs and not call.ended)
        if call := self._some_call(self.rng.choice(kinds)):
            sender = self.rng.choice((self.world.other_client, self.world.operator))
            self.send(sender, call, self.rng.choice(NAMES), has_key=self.world.chance(0.5))

    def send(self, sender, call, name, *, has_key):
        procedure, world, value = self._procedures[call], self.world, next(self._values)
        world.advance(1)
        signal = Signal(name, value, f"key-{value}" if has_key else None, world.now_ms)
        world.log("signal", f"{call} {name} {value}")
        try:
            self._ref(sender, call).signal(name, value, idempotency_key=signal.key)
        except SignalRefused:
            world.log("signal refused", call)
            procedure.suspended_at = None
            self._check(call, not call.is_unfinished(world.now_ms), "an unfinished job accepts signals", "refused one")
            return
        except QueueFull, StoreError:
            world.log("signal in doubt", call)
        else:
            signal.by_ms = world.now_ms
            has_ended = call.ended and call.runs[-1].recorded_ms < signal.from_ms
            self._check(call, not has_ended, "an ended job refuses signals", f"accepted {value}")
            self._note_stored(call, signal)
        call.changed_ms = world.now_ms
        procedure.unreceived.append(signal)

    def _ref(self, sender, call):
        return sender.ref(self._procedures[call].job_id, call.queue)

    def _note_stored(self, call, signal):
        procedure, seen = self._procedures[call], self.world.seen
        if signal.key:
            procedure.keyed.append(signal)
        seen["signal before the wait"] += not call.runs
        seen["signal during the suspension"] += any(run.call is call for run in self._reached)
        if procedure.suspended_at is not None and procedure.lines[procedure.suspended_at].name == signal.name:
            seen["signal resumes a job"] += 1
            call.due_by_ms = min(call.due_by_ms, self.world.now_ms)

    def repeat_signal(self):
        if call := self._some_call(lambda call, procedure: procedure.keyed and not call.is_disturbed):
            signal = self.rng.choice(self._procedures[call].keyed)
            with suppress(QueueFull):
                try:
                    is_new = self._ref(self.world.operator, call).signal(signal.name, -1, idempotency_key=signal.key)
                except SignalRefused:
                    # A completed job that is requeued gets a new journal.
                    self._check(call, call.requeued_ms, "a signal is safe to send again", f"refused {signal.key}")
                    return
                self.world.log("signal repeated", call)
                self._check(call, not is_new, "a key is accepted once", f"accepted {signal.key} again")

    def run_now(self):
        world = self.world
        if call := self._some_call(lambda call, procedure: procedure.suspended_at is not None):
            procedure = self._procedures[call]
            job = world.operator.get(procedure.job_id, call.queue)
            if job and job.waits_for is not None and world.operator.run_now(job.id, queue=job.queue) is ResultCode.OK:
                world.log("run now", call)
                call.changed_ms, call.due_by_ms = world.now_ms, min(call.due_by_ms, world.now_ms)
                if procedure.lines[position := procedure.suspended_at].kind == "sleep":
                    world.log("sleep cut short", call)
                    procedure.ends_from_ms[position] = min(procedure.ends_from_ms[position], world.now_ms)

    def restart(self):
        world = self.world
        call = self._some_call(lambda call, one: call.ended == "dead" and one.results and not one.is_uncertain)
        if call is None or call.is_disturbed or world.backend.is_full:
            return
        procedure = self._procedures[call]
        position, job = self.rng.choice(list(procedure.results)), world.operator.get(procedure.job_id, call.queue)
        world.advance(1)
        if job and world.operator.restart(job.id, procedure.label(position), queue=job.queue) is ResultCode.OK:
            for observed in (procedure.results, procedure.ends_from_ms, procedure.ends_by_ms):
                for later in range(position, len(procedure.lines)):
                    observed.pop(later, None)
            procedure.step_keys.clear()
            world.part(Operators).note_requeued([job], "restarted")

    def on_requeue(self, calls):
        for call in self._procedures.keys() & calls:
            self._procedures[call].suspended_at, call.is_suspended = None, False

    def recover(self):
        """Send the signals that jobs wait for without a timeout, unless they have been sent."""
        if self._restarts_left and self.world.chance(0.3):
            self._restarts_left -= 1
            self.restart()
        for call, procedure in self._procedures.items():
            if call.is_disturbed and procedure.job_id:
                job = self.world.operator.get(procedure.job_id, call.queue)
                names = (job and job.waits_for) or ()
            elif procedure.suspended_at is not None and call.due_by_ms == inf:
                names = [procedure.lines[procedure.suspended_at].name]
            else:
                continue
            for name in names:
                self.send(self.world.operator, call, name, has_key=False)
