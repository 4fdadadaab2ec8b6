"""Full queues and the fallback spool. Promise: a full queue affects no other, and spooled jobs are forwarded.

The promise has these rare exceptions, which docs/guarantees.md only summarizes:

- A durable job with a rate or an `expires` deadline keeps its worker while its child's Cluster node is down. Enough
  such jobs can occupy all workers of a pool.
- Some files in a spool's inbox, such as those that other programs write, have no queue in their file name. A large
  number of these files can slow down enqueue calls in any queue, if the calls use a sequence or the `ordered` setting.
"""

from batchq.stores.fallback import forward
from batchq.stores.redis.transport.connect import PROBE_EVERY_S
from tests.guarantees.simulation.delivery import Delivery
from tests.guarantees.simulation.master import Master
from tests.guarantees.simulation.operators import Operators
from tests.guarantees.simulation.pool import Pool
from tests.guarantees.simulation.store import StoreFaults
from tests.guarantees.simulation.world import Part

#: The time in which producers and pools notice that the store is back.
NOTICE_MS = 7000


class Backpressure(Part):
    is_producer = True
    must_happen_on_redis = ("spooled",)

    def draw_settings(self, settings):
        rng, chance = self.rng, self.world.chance
        if chance(0.4):
            settings["max_pending"] = {"a": rng.randint(2, 6)}
        if self.world.is_redis:
            settings.update(forward_confirm=rng.choice(("reply", "grace")), ordered=chance(0.2))
            settings["when_full"] = rng.choice(("raise", "spool"))

    def start(self):
        self._faults = self.world.part(StoreFaults)
        #: The spooled calls that have not been seen in the store.
        self._spooled = []
        #: Until then, the producer may take an outage that has ended for a current one.
        self._next_probe_ms = 0
        self._split_small_files()

    def _split_small_files(self):
        """A real file needs hundreds of jobs to take several calls. One with a producer's key is never split."""
        calls_of = forward.RedisDrain._calls

        def split(drain, file_id, groups):
            with self.world.patch.context() as patch:
                if not any(key for _, key in groups):
                    patch.setattr(forward, "CALL_JOBS", 2)
                calls = calls_of(drain, file_id, groups)
            if len(calls) > 1:
                self.world.log("file forwarded in several calls")
            return calls

        self.world.patch.setattr(forward.RedisDrain, "_calls", split)

    def actions(self):
        return {self.spool_backlog: 0.7, self.spool_sequence: 0.7, self.spool_copy: 1.5} if self.world.is_redis else {}

    def spool_backlog(self):
        """Make calls during an outage, and more before the workers have caught up."""
        world = self.world
        self._faults.outage()
        for _ in range(self.rng.randint(3, 9)):
            world.enqueue(world.new_call("enqueue"))
        world.part(Delivery).enqueue_many(world.some_plain_handler(), {})
        self._end_outage()
        if world.chance(0.5):
            world.part(Master).tick()
        for _ in range(3):
            world.step_producer()

    def spool_sequence(self):
        """Spool a call of a sequence, and make the next one when the store is back but nothing is forwarded yet."""
        if handler := self.world.some_plain_handler():
            self._faults.outage()
            self.world.enqueue(self.world.new_call("enqueue", handler, {"sequence": "s"}))
            self.world.part(Delivery).enqueue_many(handler, {})
            self._end_outage()
            self.world.log("call follows a spooled sequence")
            self.world.enqueue(self.world.new_call("enqueue", handler, {"sequence": "s"}))

    def spool_copy(self):
        """Lose the reply to a call, so that it is both stored and spooled, and let the stored job end first.

        Once that job is gone, only the call's idempotency key keeps the spooled copy from running.
        """
        world = self.world
        if (handler := world.some_plain_handler()) is None:
            return
        self._end_outage()
        world.part(Master).tick()
        call = world.new_call("enqueue", handler, {"priority": 5})
        call.script.clear()
        self._faults.stall()
        world.enqueue(call)
        self._end_outage()
        if not (call.ref and call.ref.spooled and world.operator.get(call.ref.id, call.queue)):
            return
        for _ in range(0 if call.option("result") else 10):
            world.part(Pool).work()
        if (job := world.operator.get(call.ref.id, call.queue)) and job.state in ("pending", "delayed"):
            world.operator.cancel(job.id, queue=job.queue)
            world.part(Operators).note_removed([job], "cancelled")
        if world.operator.get(call.ref.id, call.queue) is None:
            world.log("job ends before its spooled copy is forwarded", call)

    def _end_outage(self):
        self._faults.before_time_passes(NOTICE_MS)
        self._faults.heal()
        self.world.advance(NOTICE_MS)

    def _is_limited(self, queue):
        return queue in self.world.settings.get("max_pending", ())

    def on_late_wakeup(self, late_ms):
        """A retry that wakes after its deadline reports the outage that it last saw. The next probe ends that."""
        if self.world.is_redis and self._faults.healthy_for_ms - late_ms < NOTICE_MS:
            self._next_probe_ms = self.world.now_ms + PROBE_EVERY_S * 1000

    def on_answer(self, call):
        world, is_spooled = self.world, call.ref is not None and call.ref.spooled
        if is_spooled:
            self._spooled.append(call)
        if self._faults.healthy_for_ms < NOTICE_MS or call.called_ms <= self._next_probe_ms or call.route == "map":
            return
        if self._is_limited(call.queue):
            world.seen["spooled for a full queue"] += is_spooled
            counts_as_pending = not (call.option("delay") or call.option("debounce"))
            if is_spooled and counts_as_pending and call.route == "enqueue" and world.settings["when_full"] == "raise":
                has_room = world.operator.store.stats(call.queue).counts["pending"] < world.settings["max_pending"]["a"]
                world.check(has_room, "when_full applies", f"{call} was spooled for a full queue")
            return
        world.check(
            call.answer != "refused" or call.route == "outbox", "a full queue affects no other", f"{call} was refused"
        )

    def after_tick(self):
        """Look for the jobs that have had time to reach the store, from the fallback spool or the outbox."""
        world = self.world
        for call in list(self._spooled):
            if call.was_stored or call.is_removed or call.may_be_lost or call.option("unique"):
                self._spooled.remove(call)
            elif self._faults.healthy_for_ms >= NOTICE_MS and world.now_ms >= call.answered_ms + NOTICE_MS:
                if call.ref.id and world.operator.get(call.ref.id, call.queue) is not None:
                    call.was_stored = True
                    call.due_by_ms = world.now_ms + call.option("delay", 0) * 1000
                elif not self._is_limited(call.queue):
                    world.check(False, "a full queue affects no other", f"{call} has not been forwarded")
                    self._spooled.remove(call)
