"""Durable jobs that invoke children, are cancelled, and continue as new.

Promise: each `invoke` gets the end of its one child, a cancelled job compensates once, and a new run loses no signal.
"""

from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count

from batchq import Dead, JobCancelled, JobDead, Retry, SignalRefused, current_job
from batchq.errors import QueueFull, Yielded
from tests.guarantees.simulation.delivery import RESULT_S
from tests.guarantees.simulation.operators import UNFINISHED
from tests.guarantees.simulation.pool import Pool
from tests.guarantees.simulation.store import StoreFaults
from tests.guarantees.simulation.world import Part

MAX_PARENTS = 2


@dataclass(eq=False)
class Child:
    #: What it raises before it returns.
    errors: list
    job_id: str | None = None
    result: int | None = None
    has_died: bool = False


@dataclass(eq=False)
class Parent:
    """A job continues as new after each lap. A line of a lap is a `Child`, "wait" or "sleep"."""

    number: int
    laps: list[list]
    ref: object = None
    #: By lap, and by a line's position or a step's name.
    results: dict = field(default_factory=dict)
    step_keys: dict = field(default_factory=dict)
    sent: list = field(default_factory=list)
    received: int = 0
    #: Whether it was cancelled, the first value after that, and whether it must compensate.
    is_cancelled: bool = False
    first_late_value: float = float("inf")
    has_charged: bool = False
    #: Redis has lost writes since its enqueue.
    is_disturbed: bool = False

    def __str__(self):
        return f"parent {self.number}"


class Children(Part):
    def __init__(self, world):
        super().__init__(world)
        self._parents, self._values = [], count(1)
        #: By job id.
        self._children = {}
        self._stops_after_enqueue = False

    def declare(self, app):
        options = {"max_attempts": 100, "backoff": [1]}
        child = app.job(name="child", queue=self.world.queues[-1], **options)(lambda *args: self._run_child(*args))
        parent = app.job(name="parent", queue=self.world.queues[0], durable=True, result=RESULT_S, **options)
        parent(lambda number, lap: self._run_parent(self._parents[number], lap, child))

    def start(self):
        store = self.world.part(Pool)._store
        enqueue = store.enqueue

        def enqueue_and_stop(*args, **options):
            reply = enqueue(*args, **options)
            if self._stops_after_enqueue:
                self.world.log("parent stops after the enqueue")
                raise Yielded
            return reply

        self.world.patch.setattr(store, "enqueue", enqueue_and_stop)

    def _check(self, parent, holds, promise, description):
        self.world.check(holds or parent.is_disturbed, promise, f"{parent} {description}")

    # -- the handlers

    def _run_parent(self, parent, lap, handler):
        job = current_job()
        self.world.seen["third run"] += lap == 2
        self._step(parent, lap, "charge")
        try:
            for position in range(len(parent.laps[lap])):
                self._call_line(parent, lap, position, handler)
        except JobCancelled:
            is_right = self._may_be_cancelled(parent) and (lap, position) not in parent.results
            self._check(parent, is_right, "only a cancellation raises JobCancelled", f"got it at line {position}")
            child_id = getattr(parent.laps[lap][position], "job_id", None)
            child = (
                child_id and (lap, "refund") not in parent.results and self.world.operator.get(child_id, handler.queue)
            )
            is_early = child and child.state in UNFINISHED
            self._check(parent, not is_early, "a compensation comes after the work that it undoes", f"in lap {lap}")
            self._step(parent, lap, "refund")
            job.sleep("settle", 0.5)
            raise
        if lap + 1 < len(parent.laps):
            self._step(parent, lap, "renew")
            self.world.seen["signal outlasts its run"] += len(parent.sent) > parent.received
            job.continue_as_new(parent.number, lap + 1)

    def _step(self, parent, lap, name):
        world, job, place = self.world, current_job(), (lap, name)

        def function():
            world.log("parent compensates" if name == "refund" else "parent charges", f"{parent} {lap}")
            self._check(parent, place not in parent.results, "a saved step runs once", f"repeats {place}")
            is_late = (lap - 1, "refund") in parent.results
            self._check(parent, not is_late, "a job that has compensated starts no new run", f"began lap {lap}")
            is_own = parent.step_keys.setdefault(job.step_key, place) == place
            is_only = list(parent.step_keys.values()).count(place) == 1
            self._check(parent, is_own and is_only, "each step has its own key", f"has a wrong one at {place}")
            if world.chance(0.3 if name == "renew" else 0.07, "parent cancelled in a step"):
                world.log("parent cancelled in a step", parent)
                self._cancel(parent)

        parent.results[place] = job.step(name, function)
        parent.has_charged |= parent.is_cancelled

    def _call_line(self, parent, lap, position, handler):
        world, job, line = self.world, current_job(), parent.laps[lap][position]
        is_new = (lap, position) not in parent.results
        if is_new and world.chance(0.15):
            world.part(StoreFaults).fail_next_call()
        if line == "sleep":
            result = job.sleep("pause", 3)
        elif line == "wait":
            result = job.wait_for("event")
        else:
            result = self._invoke(handler, parent.number, lap, position)
        first = parent.results.setdefault((lap, position), result)
        self._check(parent, result == first, "a replay gets the same values", f"got {result} after {first}")
        if is_new and result is not None:
            self._check_result(parent, line, result)

    def _invoke(self, handler, *args):
        self._stops_after_enqueue = self.world.chance(0.25, "parent stops after the enqueue")
        try:
            return current_job().invoke("child", handler, *args)
        except JobDead as error:
            return error.job.id, error.reason
        finally:
            self._stops_after_enqueue = False

    def _check_result(self, parent, line, result):
        if isinstance(result, tuple):
            self.world.log("child's JobDead", parent)
            is_true = line.has_died or result[0] in self.world.removed_ids
            self._check(parent, is_true, "a parent gets its child's end", f"got {result}")
            return
        if line == "wait":
            expected, parent.received = parent.sent[parent.received :][:1], parent.received + 1
            self._check(parent, [result] == expected, "no run loses a signal", f"got {result}, not {expected}")
        else:
            self.world.log("child's result", parent)
            self._check(parent, result == line.result, "a parent gets its child's end", f"got {result}")
        self._check(parent, result < parent.first_late_value, "a cancellation ends the next wait", f"got {result}")

    def _run_child(self, number, lap, position):
        parent, job_id = self._parents[number], current_job().id
        child = self._children[job_id] = parent.laps[lap][position]
        self.world.log("child runs", f"{parent} {lap} {position}")
        is_first = child.job_id in (None, job_id) and child.result is None
        self._check(parent, is_first, "a child is enqueued once", f"has two at line {position} of lap {lap}")
        child.job_id = job_id
        if child.errors:
            child.has_died |= isinstance(child.errors[0], Dead)
            raise child.errors.pop(0)
        child.result = next(self._values)
        return child.result

    # -- senders, operators and faults

    def actions(self):
        return {self.enqueue: 1.5, self.signal: 2, self.cancel: 0.5, self.crash: 3}

    def _draw_line(self):
        errors = self.rng.choice(([], [], [Retry(after=1)], [Dead("refused")]))
        return self.rng.choice((Child(errors), Child(errors), "wait", "wait", "sleep"))

    def enqueue(self, laps=None):
        world, rng = self.world, self.rng
        if len(self._parents) < MAX_PARENTS:
            laps = laps or [[self._draw_line() for _ in range(rng.randint(1, 2))] for _ in range(rng.randint(1, 4))]
            parent = Parent(len(self._parents), laps)
            with suppress(QueueFull):
                parent.ref = world.operator.call("parent").options(when_full="raise").enqueue(parent.number, 0)
                self._parents.append(parent)
                world.log("parent enqueued", f"{parent} {laps}")

    def signal(self):
        if self._parents:
            self._send(self.rng.choice(self._parents))

    def _send(self, parent):
        with suppress(QueueFull, SignalRefused):
            parent.ref.signal("event", value := next(self._values))
            parent.sent.append(value)
            self.world.log("parent signalled", f"{parent} {value}")

    def cancel(self):
        if self._parents:
            self._cancel(self.rng.choice(self._parents))

    def _cancel(self, parent):
        operator, job = self.world.operator, parent.ref.get()
        if job is None or job.state not in UNFINISHED:
            return
        if not parent.is_cancelled:
            parent.is_cancelled, parent.first_late_value = True, next(self._values)
            parent.has_charged = job.args[1] > 0 or bool(operator.steps(job.id, job.queue).steps)
        code = operator.cancel(job.id, queue=job.queue)
        self.world.log("parent cancelled", f"{parent} {code}")
        self.world.tell("on_removal", job.queue)

    def crash(self):
        """Kill a worker between the end of a handler and its outcome."""
        pool = self.world.part(Pool)
        for worker in pool.workers:
            job_id = worker.outcome is not None and worker.claim.id
            if job_id in self._children or any(job_id == parent.ref.id for parent in self._parents):
                self.world.log("parent or child crashes")
                if child := self._children.get(job_id):
                    child.result = None
                pool.crash(worker)
                return

    def on_data_loss(self, since_ms):
        for parent in self._parents:
            parent.is_disturbed = True

    # -- the end

    def recover(self):
        """A parent that goes on waiting for a child fails the run, even if Redis has lost writes."""
        for parent in self._parents:
            if (job := parent.ref.get()) and job.waits_for == ("event",):
                self._send(parent)

    def _may_be_cancelled(self, parent):
        return parent.is_cancelled or parent.ref.id in self.world.removed_ids

    def check_end(self):
        for parent in self._parents:
            if parent.ref.id in self.world.removed_ids or (parent.is_cancelled and not parent.has_charged):
                continue
            has_no_wait_left = (len(parent.laps) - 1, len(parent.laps[-1]) - 1) in parent.results
            refunds, state = sum(place[1] == "refund" for place in parent.results), parent.ref.status()
            self._check(parent, refunds + has_no_wait_left == 1, "a cancelled job compensates", f"{refunds} times")
            expected = "completed" if has_no_wait_left else None
            self._check(parent, state == expected, "a parent completes or is cancelled", f"is {state}")
