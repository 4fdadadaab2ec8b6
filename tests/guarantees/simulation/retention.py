"""Retention. Promise: results and dead jobs stay for their time, and are then deleted. This part must come last."""

from tests.guarantees.simulation.delivery import RESULT_S
from tests.guarantees.simulation.master import RETRY_MS, Master
from tests.guarantees.simulation.world import Part


class Retention(Part):
    must_happen = ("completed jobs deleted", "dead jobs deleted")

    def _count(self, state):
        return sum(self.world.operator.store.stats(queue).counts[state] for queue in self.world.queues)

    def _kept_dead_ids(self):
        # The jobs of a map are deleted when its lease ends, even if they are dead.
        return {job.id for job in self.world.operator.jobs(state="dead") if not job.id.startswith("map-")}

    def _pass(self, ms):
        self.world.advance(ms + RETRY_MS)
        self.world.part(Master).tick()

    def check_end(self):
        world, completed, dead = self.world, self._count("completed"), self._kept_dead_ids()
        if world.broken:
            return
        self._pass(RESULT_S * 1000)
        world.check(self._count("completed") == 0, "results are deleted", "some have outlasted their time")
        world.check(self._kept_dead_ids() == dead, "dead jobs are kept", "some were deleted early")
        self._pass(world.producer.settings.dead_keep_ms)
        left = [job.id for job in world.operator.jobs(state="dead") if not job.halt_on_dead]
        world.check(not left, "dead jobs are deleted", f"{len(left)} have outlasted dead_keep")
        world.seen.update({"completed jobs deleted": completed, "dead jobs deleted": len(dead)})
