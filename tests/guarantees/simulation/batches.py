"""Batches. Promise: the callback runs once, after every job has ended, with the right counts."""

from collections import defaultdict

from batchq import StoreError
from tests.guarantees.simulation.world import Part


class Batches(Part):
    is_producer = True
    must_happen = ("batch callback",)

    def __init__(self, world):
        super().__init__(world)
        #: The calls of each closed batch, by its id.
        self._members = {}
        self._callbacks = defaultdict(int)

    def declare(self, app):
        app.job(name="report")(lambda batch: self._on_callback(batch))

    def actions(self):
        return {self.enqueue_batch: 1}

    def enqueue_batch(self):
        world, calls = self.world, []
        handler = self.rng.choice(world.handlers)
        try:
            with world.producer.batch(queue=handler.queue, on_complete="report") as batch:
                for _ in range(self.rng.randint(1, 4)):
                    calls.append(world.new_call("batch", handler))
                    world.enqueue(calls[-1])
        except StoreError:
            world.log("batch left open")
        else:
            self._members[batch.id] = calls

    def _on_callback(self, batch):
        world, calls = self.world, self._members.get(batch["id"], [])
        world.log("batch callback", " ".join(map(str, calls)))
        if not calls:
            return
        self._callbacks[batch["id"]] += 1
        world.check(self._callbacks[batch["id"]] == 1, "a callback runs once", f"the batch of {calls[0]}")
        if any(call.requeued_ms or call.answer == "unknown" or call.option("debounce") for call in calls):
            return
        for call in calls:
            world.check(not call.is_unfinished(world.now_ms), "a callback waits for its batch", f"{call} has not ended")
        members = [call for call in calls if call.answer == "accepted" and not call.is_duplicate]
        completed = sum(call.ended == "completed" for call in members)
        is_right = batch["total"] == len(members) and batch["completed"] == completed
        world.check(is_right or any(call.is_removed for call in members), "a batch counts each job once", f"{batch}")

    def on_data_loss(self, since_ms):
        self._members.clear()

    def check_end(self):
        for batch_id, calls in self._members.items():
            has_ended = self._callbacks[batch_id] or f"{batch_id}.complete" in self.world.removed_ids
            self.world.check(has_ended, "a callback runs once", f"the batch of {calls[0]} never called back")
