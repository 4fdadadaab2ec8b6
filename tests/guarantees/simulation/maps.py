"""`handler.map`. Promise: it yields each item's own result or error, in order, or it raises. It never hangs."""

from math import inf

from batchq import JobDead, ResultGone, StoreError
from batchq.features.batches import mapping
from tests.guarantees.simulation.store import StoreFaults
from tests.guarantees.simulation.world import Part

#: A map notices within this time that Redis has lost its jobs.
NOTICE_MS = 40_000


class Maps(Part):
    is_producer = True

    def start(self):
        # The thread that renews a map's lease waits in real time. Without it, a map that outlasts its lease raises.
        self.world.patch.setattr(mapping, "RENEW_S", 3600)
        self._faults = self.world.part(StoreFaults)
        #: The queue of the map in progress, and since when it has had no unfinished job.
        self._queue, self._idle_ms = None, inf
        self._has_lost_writes = False

    def actions(self):
        return {self.map: 0.5}

    def map(self):
        world = self.world
        if (handler := world.some_plain_handler()) is None:
            return
        first = world.new_call("map", handler)
        calls = [first, *(world.new_call("map", first.handler, first.options) for _ in range(self.rng.randint(1, 9)))]
        self.map_calls(calls)

    def map_calls(self, calls):
        world, first = self.world, calls[0]
        items = [first.target.bind(*call.args, **call.kwargs) for call in calls]
        results, self._queue, self._idle_ms, self._has_lost_writes = [], first.queue, inf, False
        loses_writes = world.is_redis and world.chance(0.5)
        timeout = 90 if loses_writes else self.rng.choice((8, 40))
        # With lost writes, the map must notice by itself, and not because its lease has ended.
        world.patch.setattr(mapping, "LEASE_S", 600 if loses_writes else 60)
        try:
            with world.waiting():
                for result in first.target.map(items, return_exceptions=True, timeout=timeout):
                    self._check(calls[len(results)], result)
                    results.append(result)
                    if loses_writes and len(results) == 1:
                        self._faults.save()
        except (StoreError, ResultGone, TimeoutError) as error:
            world.log(f"map raises {type(error).__name__}")
            is_idle = world.now_ms - self._idle_ms > NOTICE_MS and self._faults.healthy_for_ms > 2000
            is_stuck = isinstance(error, TimeoutError) and is_idle
            world.check(not is_stuck, "a map ends with its jobs", f"the map of {first} timed out")
            is_explained = self._has_lost_writes or world.now_ms - first.called_ms > mapping.LEASE_S * 1000
            world.check(not isinstance(error, ResultGone) or is_explained, "a map keeps its jobs", str(error))
        else:
            world.log("map ends")
            world.check(len(results) == len(calls), "a map yields every item", f"{len(results)} of {len(calls)}")
        self._queue = None

    def after_tick(self):
        if self._queue is not None:
            counts = self.world.operator.store.stats(self._queue).counts
            is_idle = not (counts["pending"] or counts["delayed"] or counts["active"])
            self._idle_ms = min(self._idle_ms, self.world.now_ms) if is_idle else inf

    def _check(self, call, result):
        world = self.world
        world.log(f"map yields {type(result).__name__ if isinstance(result, Exception) else 'a result'}", call)
        if isinstance(result, JobDead):
            is_true = call.ended == "dead" or call.requeued_ms or call.may_have_timed_out(world.now_ms)
        elif isinstance(result, ResultGone):
            is_true = call.is_removed
        else:
            is_true = result == call.result
        world.check(is_true or call.is_disturbed, "a map yields each item's result", f"{call} gave {result!r}")

    def on_data_loss(self, since_ms):
        self._has_lost_writes = True
