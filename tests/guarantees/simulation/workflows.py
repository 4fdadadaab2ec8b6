"""Workflows. Promise: a step is enqueued once, when its dependencies have completed, and gets their results."""

import random
from dataclasses import dataclass, field
from math import inf
from types import SimpleNamespace
from typing import Any

from batchq import StoreError, WorkflowFailed
from batchq.features.workflows import forwarder
from tests.guarantees.simulation.master import Master
from tests.guarantees.simulation.operators import Operators
from tests.guarantees.simulation.other_masters import OtherMasters
from tests.guarantees.simulation.pool import Pool
from tests.guarantees.simulation.store import StoreFaults
from tests.guarantees.simulation.world import Part


@dataclass(eq=False)
class Flow:
    """A graph of calls. A step named "fan_out" adds more calls, and one named "join" receives all their results."""

    number: int
    #: The calls of the graph, each with those that it waits for.
    dependencies: dict = field(default_factory=dict)
    added: list = field(default_factory=list)
    #: The operator's handle, once the submission has returned, and the time of that.
    handle: Any = None
    submitted_ms: float = inf
    #: The calls that are known to have been enqueued.
    enqueued: set = field(default_factory=set)
    joins: int = 0
    is_cancelled: bool = False
    #: Redis has lost writes since the first submission.
    is_disturbed: bool = False

    @property
    def calls(self):
        return [*self.dependencies, *self.added]

    @property
    def results(self):
        return [[call.result for call in calls] for calls in (self.dependencies, self.added)]


class Workflows(Part):
    is_producer = True
    must_happen = (
        "step follows its dependencies",
        "steps added",
        "workflow joins",
        "workflow repeated",
        "workflow completed",
    )

    def start(self):
        self._flows, self._flow_of = [], {}
        #: Few workflows fail before the last fault, so some are resumed afterwards.
        self._actions_left = 5
        # The master shuffles the workflows of one poll.
        seeded = random.Random(self.rng.random())
        self.world.patch.setattr(forwarder, "random", SimpleNamespace(SystemRandom=lambda: seeded))

    def declare(self, app):
        def fan_out(number):
            self.world.log("steps added", f"flow {number}")
            flow = app.current_workflow()
            return [flow.add(call.handler.name, *call.args, **call.kwargs) for call in self._flows[number].added]

        app.job(name="fan_out", queue=self.world.queues[-1])(fan_out)
        app.job(name="join", queue=self.world.queues[0])(lambda number, *results: self._join(number, list(results)))

    def _check(self, flow, holds, promise, description):
        self.world.check(holds or flow.is_disturbed, promise, f"flow {flow.number}: {description}")

    # -- the producer

    def actions(self):
        actions = {self.start_workflow: 1.5, self.repeat: 0.3, self.cancel: 0.2, self.resume: 0.7}
        actions[self.interrupt_master] = 0.7
        return actions if self.world.some_plain_handler() else {}

    def start_workflow(self):
        world, rng, flow = self.world, self.rng, Flow(len(self._flows))
        for _ in range(rng.randint(2, 4)):
            earlier = [call for call in flow.dependencies if world.chance(0.6)]
            flow.dependencies[world.new_call("workflow", world.some_plain_handler())] = earlier
        flow.added = [world.new_call("workflow", world.some_plain_handler(), {}) for _ in range(rng.randint(0, 2))]
        self._flows.append(flow)
        self._flow_of |= dict.fromkeys(flow.calls, flow)
        if world.chance(0.3):
            world.part(StoreFaults).fail_next_call()
        self._submit(flow)

    def interrupt_master(self):
        """Few events wait at any time, so make sure that a master fails while it applies one."""
        self.world.part(StoreFaults).recover()
        self.start_workflow()
        others = self.world.part(OtherMasters)
        self.rng.choice((others.kill, others.suspend))(max_steps=40)

    def repeat(self):
        if flows := [flow for flow in self._flows if not (flow.handle and flow.is_disturbed)]:
            self._submit(self.rng.choice(flows))

    def _submit(self, flow):
        world, steps = self.world, {}
        try:
            with world.producer.workflow(idempotency_key=f"flow-{flow.number}") as graph:
                for call, earlier in flow.dependencies.items():
                    steps[call] = graph.add(call.target, *call.args, **call.kwargs).after(map(steps.get, earlier))
                graph.add("join", flow.number, list(steps.values()), graph.add("fan_out", flow.number))
        except StoreError:
            world.log("workflow in doubt", f"flow {flow.number}")
            return
        if flow.handle is None:
            flow.handle, flow.submitted_ms = world.operator.get_workflow(graph.id), world.now_ms
            world.log("workflow", f"flow {flow.number} of {' '.join(map(str, flow.calls))}")
        else:
            world.log("workflow repeated", f"flow {flow.number}")
            self._check(flow, graph.id == flow.handle.id and not graph.created, "a key has one workflow", "has two")

    # -- the steps

    def on_start(self, run):
        if (flow := self._flow_of.get(call := run.call)) is not None:
            for earlier in flow.dependencies.get(call, ()):
                self.world.seen["step follows its dependencies"] += 1
                is_ready = earlier.ended == "completed"
                self._check(flow, is_ready, "a step waits for its dependencies", f"{call} started before {earlier}")

    def _join(self, number, results):
        flow = self._flows[number]
        flow.joins += 1
        self.world.log("workflow joins", f"flow {number}")
        self._check(flow, flow.joins == 1, "a step is enqueued once", "joined again")
        self._check(flow, not flow.is_cancelled, "a cancelled workflow starts no step", "joined")
        self._check(flow, results == flow.results, "a step gets its dependencies' results", f"joined {results}")

    def _job(self, flow, index, call):
        return self.world.operator.get(f"{flow.handle.id}.{index}", call.queue)

    def after_tick(self):
        """A later audit also finds a step whose event was lost, so the outcome alone would not show that."""
        swept_ms = self.world.part(Master).swept_ms
        for flow in filter(self._is_intact, self._flows):
            for index, (call, earlier) in enumerate(flow.dependencies.items()):
                if call in flow.enqueued or call.runs or call.is_removed or flow.submitted_ms >= swept_ms:
                    continue
                if all(_has_completed(one) and one.runs[-1].recorded_ms < swept_ms for one in earlier):
                    flow.enqueued.add(call)
                    self._check(flow, self._job(flow, index, call), "a ready step is enqueued", f"{call} is not")

    # -- operators

    @staticmethod
    def _is_intact(flow):
        return flow.handle is not None and not (flow.is_cancelled or flow.is_disturbed)

    def _has_removed_step(self, flow):
        return any(job_id.startswith(flow.handle.id) for job_id in self.world.removed_ids)

    def _some_flow(self, matches):
        flows = [flow for flow in self._flows if self._is_intact(flow) and not flow.joins and matches(flow)]
        return self.rng.choice(flows) if flows and not self.world.backend.is_full else None

    def cancel(self):
        if (flow := self._some_flow(lambda flow: True)) and flow.handle.cancel():
            self.world.log("workflow cancelled", f"flow {flow.number}")
            flow.is_cancelled = True
            for call in flow.calls:
                self.world.tell("on_removal", call.queue)
                call.is_removed, call.changed_ms = not call.ended, self.world.now_ms

    def resume(self):
        """Resume a workflow whose failed steps all have dead jobs, so that they are requeued as by an operator."""
        operator = self.world.operator
        if flow := self._some_flow(lambda flow: any(call.ended == "dead" for call in flow.calls)):
            dead = [job for job in operator.jobs(state="dead") if job.id.startswith(flow.handle.id)]
            if dead and not self._has_removed_step(flow):
                self.world.advance(1)
                resumed = flow.handle.resume()
                self._check(flow, resumed == len(dead), "failed steps resume", f"{resumed} of {len(dead)} did")
                self.world.part(Operators).note_requeued(dead, "workflow resumed")

    def on_data_loss(self, since_ms):
        for flow in self._flows:
            flow.is_disturbed = True
            for call in flow.calls:
                call.is_disturbed = True

    # -- the end

    def _stats(self, flow):
        found = self.world.operator.get_workflow(f"flow-{flow.number}")
        return found and found.progress()

    def recover(self):
        if self._actions_left and self.world.chance(0.3):
            self._actions_left -= 1
            self.rng.choice((self.resume, self.resume, self.repeat))()
        for flow in self._flows:
            if flow.handle is None:
                self._submit(flow)
        if any(flow.is_disturbed for flow in self._flows) and self.has_work():
            # Only an audit, minutes later, finds that Redis has lost a step.
            self.world.advance(60_000)

    def has_work(self):
        if self.world.part(Pool).has_work():
            return False
        if any(flow.handle is None for flow in self._flows):
            # A producer does not try Redis again at once after an outage, so a submission can fail during the recovery.
            return True
        return any((stats := self._stats(flow)) and stats.state == "running" for flow in self._flows)

    def check_end(self):
        for flow in self._flows:
            if flow.is_disturbed:
                continue
            try:
                state = flow.handle.wait(timeout=1).state
            except WorkflowFailed as error:
                state = error.stats.state
            except TimeoutError:
                state = "running"
            self.world.log(f"workflow {state}", f"flow {flow.number}")
            # A running job that is cancelled may still complete.
            is_complete = all(call.ended == "completed" for call in flow.calls)
            if is_complete and state == "failed":
                is_complete = not self._has_removed_step(flow)
            expected = "cancelled" if flow.is_cancelled else "completed" if is_complete else "failed"
            self._check(flow, state == expected, "a workflow ends as its steps did", f"is {state}, not {expected}")
            self._check(flow, state != "completed" or flow.joins, "a completed workflow ran every step", "did not join")


def _has_completed(call):
    return call.ended == "completed" and not call.is_removed
