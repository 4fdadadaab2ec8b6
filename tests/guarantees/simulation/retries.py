"""Failing handlers, delays and expiry. Promise: no job runs more often, earlier or later than its options allow.

The promise has these rare exceptions, which docs/guarantees.md only summarizes:

- If several threads of a worker hang, each kill uses an attempt of only one job, and the others start again at once.
  Give network calls their own timeout, or set `dead_on=JobTimeout`, which ends all that have timed out.
- A job that blocks the event loop can be restarted without end.
"""

from math import inf

from tests.guarantees.simulation.calls import Behavior
from tests.guarantees.simulation.limits import Limits
from tests.guarantees.simulation.master import Master
from tests.guarantees.simulation.world import Part

KINDS = ("fail", "fail", "fail", "time out", "retry", "retry", "snooze", "die")


class Retries(Part):
    must_happen = (
        "start and return",
        "start and fail",
        "start and time out",
        "start and retry",
        "start and snooze",
        "start and die",
        "dead as max_attempts",
    )

    def __init__(self, world):
        super().__init__(world)
        self._failure_rate = self.rng.choice((0.05, 0.3, 0.3, 0.6))
        self._delay_rate, self._expiry_rate = self.rng.choice((0, 0.2)), self.rng.choice((0, 0, 0.25))
        self._expired = set()

    def draw_handler(self, options):
        options.update(max_attempts=self.rng.randint(1, 4), backoff=[self.rng.choice((0.1, 1, 4)), 6])

    def draw_call(self, call):
        rng, chance = self.rng, self.world.chance
        while chance(self._failure_rate):
            kind = rng.choice(KINDS)
            call.script.append(Behavior(kind, rng.choice((0.5, 3, 20)) if kind in ("retry", "snooze") else 0))
        if chance(self._failure_rate / 8):
            call.script = [Behavior("fail")] * 8
        if chance(self._delay_rate) and not call.option("debounce"):
            call.options["delay"] = rng.choice((0.5, 3, 10))
        if chance(self._expiry_rate):
            call.options["expires"] = call.option("delay", 0) + rng.choice((4, 10, 40))
        if chance(0.1):
            call.options["max_attempts"] = rng.randint(1, 3)

    def on_start(self, run):
        call, check = run.call, self.world.check
        if call.is_disturbed:
            return
        early_ms = call.not_before_ms - run.started_ms
        check(early_ms <= 0, "no job runs early", f"{call} started {early_ms:g} ms early")
        limit = call.option("max_attempts")
        check(
            call.failures < limit, "no job runs too often", f"{call} started after {call.failures} of {limit} attempts"
        )
        if call.option("expires") and call.requeued_ms is None:
            is_late = run.started_ms > call.answered_ms + call.option("expires") * 1000
            check(not is_late, "an expired job does not start", f"{call} started")

    def on_end(self, run, how):
        call = run.call
        call.due_by_ms = inf
        if how == "return":
            call.ended = "completed"
        elif how == "die":
            call.ended = "dead"
        elif how not in ("lost", "suspend"):
            call.failures += how != "snooze"
            call.not_before_ms = run.ended_ms + self._delay_ms(run, how)
            call.failures -= self.world.part(Limits).forgives(call, how)
            if call.failures >= call.option("max_attempts"):
                call.ended = "dead"

    def on_recorded(self, run):
        if run is run.call.runs[-1] and run.call.not_before_ms >= run.ended_ms:
            run.call.due_by_ms = run.recorded_ms + run.call.not_before_ms - run.ended_ms

    def after_tick(self):
        """The master ends an expired job, even if no worker claims it."""
        world, swept_ms = self.world, self.world.part(Master).swept_ms
        for call in world.calls:
            if call.runs or not call.option("expires") or call.ref is None or call.ref.spooled or call.requeued_ms:
                continue
            is_exact = not (call.is_disturbed or call.is_duplicate or call.option("debounce") or call in self._expired)
            if is_exact and call.answered_ms + call.option("expires") * 1000 < swept_ms:
                self._expired.add(call)
                job = world.operator.get(call.ref.id, call.queue)
                is_waiting = job is not None and job.state != "dead" and not job.attempts
                world.check(not is_waiting, "an expired job ends", f"{call} still waits")

    def on_requeue(self, calls):
        for call in calls:
            call.failures, call.not_before_ms = 0, 0

    @staticmethod
    def _delay_ms(run, how):
        backoff = run.call.option("backoff")
        seconds = (
            run.behavior.after_s if how in ("retry", "snooze") else backoff[min(run.call.failures, len(backoff)) - 1]
        )
        return seconds * 1000
