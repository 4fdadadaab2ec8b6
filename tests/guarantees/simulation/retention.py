"""Retention, with the default periods. This part must come last, because it moves the clock by over a month.

Promise: results and dead jobs stay for their time, and are then deleted. A workflow or batch outlives its dead jobs.
"""

from batchq.core.formats.workflows import parent_of, workflow_of
from tests.guarantees.simulation.delivery import RESULT_S
from tests.guarantees.simulation.master import RETRY_MS, Master
from tests.guarantees.simulation.world import Part

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS


class Retention(Part):
    must_happen = ("completed jobs deleted", "dead jobs deleted")

    def _count(self, state):
        return sum(self.world.operator.store.stats(queue).counts[state] for queue in self.world.queues)

    def _dead_jobs(self):
        # The jobs of a map are deleted when its lease ends, even if they are dead.
        return {job.id: job for job in self.world.operator.jobs(state="dead") if not job.id.startswith("map-")}

    def _record_of(self, job):
        """Return the kind of the job's record, if a requeue would continue it."""
        operator = self.world.operator
        if not job.batch or parent_of(job.batch):
            return None
        if workflow := workflow_of(job.batch):
            found = operator.get_workflow(workflow[1])
            return "workflow" if found and found.progress().state == "failed" else None
        return "batch" if operator.store.batch(job.queue, job.batch) else None

    def _pass(self, ms):
        self.world.log("clock jumps", f"{ms / HOUR_MS:g} hours")
        self.world.advance(ms + RETRY_MS)
        self.world.part(Master).tick()

    def check_end(self):
        world, completed, dead = self.world, self._count("completed"), self._dead_jobs()
        if world.broken:
            return
        members = [job for job in dead.values() if self._record_of(job)]
        for ms in (HOUR_MS, 8 * DAY_MS, RESULT_S * 1000 - 8 * DAY_MS):
            self._pass(ms)
            world.check(self._dead_jobs().keys() == dead.keys(), "dead jobs are kept", "some were deleted early")
            for job in members:
                kind = self._record_of(job)
                world.check(kind, "a record outlives its dead jobs", f"{job.batch} is gone")
                world.seen[f"{kind} kept"] += 1
        world.check(self._count("completed") == 0, "results are deleted", "some have outlasted their time")
        self._pass(world.producer.settings.dead_keep_ms)
        left = [job.id for job in world.operator.jobs(state="dead") if not job.halt_on_dead]
        world.check(not left, "dead jobs are deleted", f"{len(left)} have outlasted dead_keep")
        world.seen.update({"completed jobs deleted": completed, "dead jobs deleted": len(dead)})
        if members and not self._count("dead"):
            self._pass(DAY_MS)
            left = {job.batch for job in members if self._record_of(job)}
            world.check(not left, "records are deleted", f"{left} have outlasted their dead jobs")
