"""Producers. Promise: an accepted call runs, or ends for a reason that the user can see. A refused one never runs."""

from batchq import JobDead, ResultGone, StoreError
from batchq.errors import QueueFull
from tests.guarantees.simulation.calls import Behavior
from tests.guarantees.simulation.limits import is_too_costly
from tests.guarantees.simulation.world import Part

RESULT_S = 10**6


class Delivery(Part):
    is_essential = is_producer = True
    must_happen = ("accepted", "refused", "result", "JobDead", "producer restarts")

    def draw_handler(self, options):
        options["result"] = RESULT_S if self.world.chance(0.5) else False

    def actions(self):
        actions = {self.enqueue: 10, self.enqueue_burst: 1.5, self.enqueue_many: 1, self.wait: 0.4, self.restart: 0.3}
        return {**actions, self.enqueue_plain: 3} if self.world.is_redis else actions

    def enqueue(self):
        self.world.enqueue(self.world.new_call("enqueue"))

    def enqueue_burst(self):
        handler = self.rng.choice(self.world.handlers)
        for _ in range(self.rng.randint(4, 10)):
            self.world.enqueue(self.world.new_call("enqueue", handler))

    def enqueue_plain(self):
        """Few drawn calls have no options, and only those make a first try."""
        world = self.world
        if handler := world.some_plain_handler():
            for _ in range(4):
                world.enqueue(world.new_call("enqueue", handler, {}))

    def enqueue_many(self, handler=None, options=None):
        """Jobs of one call share their options and their enqueue time."""
        world = self.world
        first = world.new_call("enqueue", handler, options)
        if first.option("unique") or first.queue in world.settings.get("max_pending", ()):
            # The totals do not say which jobs were duplicates, or which chunks were refused.
            return world.enqueue(first)
        calls = [
            first,
            *(world.new_call("enqueue", first.handler, first.options) for _ in range(self.rng.randint(2, 12))),
        ]
        items = [first.target.bind(*call.args, **call.kwargs) for call in calls]
        if world.chance(0.4):
            for call in calls:
                call.script = [Behavior("die")]
        # These ids sort in another order than the calls.
        job_id = (lambda item: f"id-{9999 - item.args[0]}") if world.chance(0.8) else None
        world.log("enqueue_many")
        try:
            enqueued = first.target.enqueue_many(items, ids=True, job_id=job_id)
        except QueueFull, StoreError:
            for call in calls:
                world.answer(call, "unknown")
            return None
        for call, job_id in zip(calls, enqueued.ids, strict=True):
            ref = world.producer.ref(job_id, call.queue)
            ref.created, ref.spooled = True, enqueued.spooled > 0
            world.answer(call, "accepted", ref)
        return None

    def wait(self):
        """Wait for a recent call's result while the pool works."""
        world = self.world
        if calls := [call for call in world.calls[-4:] if call.can_wait]:
            call = self.rng.choice(calls)
            with world.waiting():
                self._check_result(call, self._result_of(call, 8))

    def restart(self):
        self.world.log("producer restarts")
        self.world.producer.close()

    def on_start(self, run):
        call, check = run.call, self.world.check
        check(call.answer != "refused", "a refused call does not run", f"{call} started")
        check(not call.is_duplicate or call.option("debounce"), "a duplicate does not run", f"{call} started")
        if not call.is_disturbed:
            check(not call.ended, "a job ends once", f"{call} started again after it was {call.ended}")
            check(not call.is_running, "a job runs in one worker at a time", f"{call} started twice")
            check(not call.is_removed, "a removed job does not start", f"{call} started")

    def check_end(self):
        world = self.world
        # A producer notices within this time that the store is back.
        world.advance(2000)
        dead = {job.args[0]: job for job in world.operator.jobs(state="dead") if job.job.startswith("h")}
        for call in world.calls:
            if call.answer != "accepted":
                continue
            if (job := dead.get(call.number)) is not None:
                world.log(f"dead as {job.reason}", call)
                world.check(self._is_true(job.reason, call), "a dead job has a true reason", f"{call}: {job.reason}")
            else:
                has_completed = any(run.behavior.kind == "return" for run in call.runs) and (
                    call.ended == "completed" or call.is_disturbed
                )
                is_explained = has_completed or call.is_removed or call.may_be_lost or any(world.tell("explains", call))
                if not is_explained and (state := self._unfinished_state(call)):
                    world.check(False, "work ends", f"{call} is still {state}")
                    continue
                world.check(is_explained, "an accepted call runs or ends visibly", f"{call} has disappeared")
            if call.can_wait:
                result = self._result_of(call, 15)
                is_waiting = isinstance(result, TimeoutError | StoreError)
                world.check(not is_waiting, "a wait for a result ends", f"{call} by {call.route} gave {result!r:.80}")
                self._check_result(call, result)

    def _unfinished_state(self, call):
        """A broken promise cuts the recovery short, so jobs can be left."""
        job = call.ref and self.world.operator.get(call.ref.id, call.queue)
        return job.state if job and job.state in ("pending", "delayed", "active") else None

    def _is_true(self, reason, call):
        if reason == "too_costly":
            return is_too_costly(call)
        if reason in ("expired", "circuit_open"):
            return call.may_have_timed_out(self.world.now_ms) or call.is_disturbed
        return reason in ("buried", "max_attempts", "timed_out", "crashed") and (
            call.ended == "dead" or call.is_disturbed
        )

    def _result_of(self, call, timeout):
        try:
            result = call.ref.result(timeout=timeout)
        except (JobDead, ResultGone, StoreError, TimeoutError) as error:
            result = error
        self.world.log(type(result).__name__ if isinstance(result, Exception) else "result", call)
        return result

    def _check_result(self, call, result):
        if call.is_duplicate or call.is_disturbed or call.option("debounce"):
            return
        if isinstance(result, ResultGone):
            may_be_duplicate = call.option("unique") and call.ref.spooled and not call.runs
            is_true = call.is_removed or may_be_duplicate
        elif isinstance(result, JobDead):
            is_true = self._is_true(result.reason, call)
        else:
            is_true = isinstance(result, Exception) or (call.ended == "completed" and result == call.result)
        self.world.check(is_true, "a caller gets its own result", f"{call} by {call.route} gave {result!r:.80}")
