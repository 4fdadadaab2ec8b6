"""Unique jobs and debounce. Promise: a call is dropped only for another job, and never for an older call.

The promise has these rare exceptions, which docs/guarantees.md only summarizes:

- Suppose that another transaction has written a debounced call to the outbox. If you make a call with the same key
  before that transaction has committed and sent its jobs, either call may count as the newer one.
"""

from tests.guarantees.simulation.world import Part


class Unique(Part):
    must_happen = ("duplicate",)

    def draw_handler(self, options):
        kind = self.rng.choice((None, None, None, None, "end", "start", "debounce"))
        if kind is not None:
            options["unique"] = lambda number, key: key
            options.update({"debounce": 1} if kind == "debounce" else {"unique_until": kind})

    def _same_key(self, call):
        calls = (one for one in self.world.calls if one is not call and one.answer != "refused")
        return [one for one in calls if (one.handler, one.key) == (call.handler, call.key)]

    def on_start(self, run):
        call, world = run.call, self.world
        if not call.option("unique") or call.is_disturbed:
            return
        others = [one for one in self._same_key(call) if not one.is_disturbed]
        if call.option("debounce"):
            world.seen["debounced call runs"] += 1
            for other in others:
                is_stale = other.runs and other.number > call.number
                world.check(not is_stale, "an older call never runs after a newer one", f"{call} ran after {other}")
                world.check(not other.is_running, "a debounced key runs one job at a time", f"{call} and {other} run")
        elif call.option("unique_until") == "end":
            for other in others:
                # A job gives up its key as soon as it is known that it will expire.
                holds_key = other.runs and other.is_unfinished(world.now_ms) and not other.option("expires")
                world.check(not holds_key, "a unique key has one job", f"{call} started before {other} ended")

    def explains(self, call):
        if not call.option("unique"):
            return False
        if call.option("debounce"):
            return any(other.number > call.number or other.is_disturbed for other in self._same_key(call))
        if call.runs or not (call.is_duplicate or call.ref.spooled):
            return False
        return any(self._may_have_held_key(other, call) for other in self._same_key(call))

    def _may_have_held_key(self, holder, call):
        if holder.is_duplicate or (call.is_duplicate and holder.called_ms > call.answered_ms):
            return False
        if holder.is_disturbed or holder.requeued_ms or not holder.runs:
            return True
        if call.option("unique_until") == "start":
            return holder.runs[0].started_ms >= call.called_ms
        return not holder.ended or holder.runs[-1].recorded_ms >= call.called_ms
