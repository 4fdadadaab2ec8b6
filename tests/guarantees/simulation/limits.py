"""Concurrency limits, rates and circuit breakers. Promise: they hold. `retries.py` checks that they only delay."""

from math import inf

from batchq import Breaker
from tests.guarantees.simulation.world import Part

RATES = {"1/s": (1, 1000), "2/s": (2, 1000), "3/5s": (3, 5000)}


def limiter_of(call):
    """Return the name of the call's limiter, or None."""
    options = call.handler.options
    if not options.keys() & {"limit", "rate", "breaker"}:
        return None
    return f"{call.handler.name}:{call.key}" if "key" in options else call.handler.name


class Limits(Part):
    must_happen = ("limit reached", "rate reached", "circuit opened", "circuit closed", "dead as circuit_open")

    def __init__(self, world):
        super().__init__(world)
        self._runs = []
        #: Until when an operator has opened each circuit.
        self._open_until_ms = {}
        self._may_have_opened = set()

    def draw_handler(self, options):
        rng, chance = self.rng, self.world.chance
        if chance(0.45):
            return
        kinds = rng.sample(("limit", "rate", "breaker"), rng.choice((1, 1, 2)))
        breaker = Breaker(failures=rng.randint(1, 3), reset=rng.choice((1, 5)), give_up=rng.choice((None, None, 20)))
        drawn = {"limit": rng.randint(1, 2), "rate": rng.choice(list(RATES)), "breaker": breaker}
        options.update({kind: drawn[kind] for kind in kinds})
        if chance(0.4):
            options["key"] = lambda number, key: key

    def capacity(self, call, waiting):
        """Return how many jobs like `call` a limiter may have let through before `waiting` could compete with them."""
        if limiter_of(waiting) is None:
            return 0
        if limiter_of(call) in self._may_have_opened:
            # A circuit chooses its probes by their failed attempts.
            return inf
        options = call.handler.options
        return min(options.get("limit", inf), RATES[options["rate"]][0] if "rate" in options else inf)

    def actions(self):
        return {self.open_circuit: 1, self.close_circuit: 0.5}

    def _some_circuit(self):
        calls = [call for call in self.world.calls if call.option("breaker")]
        return self.rng.choice(calls) if calls and not self.world.backend.is_full else None

    def open_circuit(self):
        if call := self._some_circuit():
            seconds = self.rng.choice((2, 10, 30))
            self.world.operator.open_circuit(limiter_of(call), call.queue, seconds)
            self._open_until_ms[limiter_of(call)] = self.world.now_ms + seconds * 1000
            self._may_have_opened.add(limiter_of(call))
            self.world.log("circuit opened", f"{limiter_of(call)} for {seconds} s")

    def close_circuit(self):
        if call := self._some_circuit():
            self.world.operator.close_circuit(limiter_of(call), call.queue)
            self._open_until_ms.pop(limiter_of(call), None)
            self.world.log("circuit closed", limiter_of(call))

    def on_start(self, run):
        call, world = run.call, self.world
        if (name := limiter_of(call)) is None:
            return
        runs = [one for one in self._runs if limiter_of(one.call) == name]
        self._runs.append(run)
        is_open = run.started_ms < self._open_until_ms.get(name, 0)
        world.check(not is_open, "an open circuit starts no job", f"{call} started")
        if limit := call.option("limit"):
            running = 1 + sum(one.ended_ms is None for one in runs)
            world.seen["limit reached"] += running == limit
            world.check(running <= limit, "a limit holds", f"{call} is job {running} of {limit}")
        if call.option("rate"):
            rate, period_ms = RATES[call.option("rate")]
            started = 1 + sum(one.started_ms > run.started_ms - period_ms for one in runs)
            world.seen["rate reached"] += started == rate
            world.check(started <= rate, "a rate holds", f"{call} is start {started} of {rate}")

    def on_end(self, run, how):
        if run.call.option("breaker") and how in ("fail", "time out", "retry"):
            self._may_have_opened.add(limiter_of(run.call))

    def on_data_loss(self, since_ms):
        self._runs = [run for run in self._runs if not run.call.is_disturbed]
        self._open_until_ms.clear()
