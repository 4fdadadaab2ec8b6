"""Limits, their overrides, and circuit breakers. Promise: they hold. `retries.py` checks that they only delay.

The promise has these rare exceptions, which docs/guarantees.md only summarizes:

- In a queue with a limit of its own, webhooks can wait behind jobs that were enqueued later.
- Waiting jobs can start seconds late after a cancellation or a crash. If a worker crashes, the jobs that a rate had
  allowed it to start still count towards that rate, even if they never started. A batch handler's unstarted jobs also
  count if the worker stops between two calls of the handler. A job's `cost` is also not always refunded.
- While a queue's only master process is suspended, as by `SIGSTOP`, a job that becomes due can start up to six seconds
  late for each queue of the pool. A second pool for the same queues prevents that delay.
- Waiting jobs can take more than five minutes to follow a changed limit if there are thousands of keys, or if workers
  with the old code still run. batchq does not notice a new `key` function as long as that function gives the first
  waiting job the same key as before.
"""

from math import inf
from typing import NamedTuple

from batchq import Breaker, Limit
from tests.guarantees.simulation.store import StoreFaults
from tests.guarantees.simulation.world import Part

RATES = {"1/s": (1, 1000), "2/s": (2, 1000), "3/5s": (3, 5000)}
CIRCUIT_FAILURES = ("fail", "time out", "retry")


def cost_of(number, key=None):
    return (1, 1, 2, 1, 3)[number % 5]


def own_options(call):
    """Return the options of the call's limiter. Only a `Limit` takes a cost."""
    options = call.handler.options
    if "limits" not in options:
        return options
    return {name: value for name in ("limit", "rate", "key", "cost") if (value := getattr(options["limits"][0], name))}


def is_too_costly(call):
    options = own_options(call)
    return "cost" in options and cost_of(call.number) > RATES[options["rate"]][0]


def limiter_of(call):
    """Return the name of the call's limiter, or None."""
    options = own_options(call)
    if not options.keys() & {"limit", "rate", "breaker"}:
        return None
    return f"{call.handler.name}:{call.key}" if "key" in options else call.handler.name


def width(options):
    return min(options.get("limit", inf), RATES[options["rate"]][0] if "rate" in options else inf)


def shared_limiters(call):
    """Return the names of the limiters that apply to the call only while they have an override."""
    return [name for name in (call.handler.name, f"queue {call.queue}") if name != limiter_of(call)]


class Override(NamedTuple):
    queue: str
    #: "limit", "rate" or both. Empty after a reset.
    values: dict
    since_ms: int
    until_ms: float = inf


class Limits(Part):
    def __init__(self, world):
        super().__init__(world)
        #: Each run, with the names of the limiters that admitted it.
        self._runs = []
        self._admitted_ms = {}
        #: The last override of each limiter, and the most jobs that any of them let through at once.
        self._overrides, self._widest = {}, {}
        #: Until when an operator has opened each circuit.
        self._open_until_ms = {}
        self._may_have_opened = set()

    def draw_handler(self, options):
        rng, chance = self.rng, self.world.chance
        if chance(0.45):
            return
        kinds = rng.sample(("limit", "rate", "breaker"), rng.choice((1, 1, 2)))
        failures, reset, give_up = rng.randint(1, 3), rng.choice((1, 5)), rng.choice((None, 5, 20))
        breaker = Breaker(failures, reset, give_up=give_up, probes_use_attempts=chance(0.3))
        drawn = {"limit": rng.randint(1, 2), "rate": rng.choice(list(RATES)), "breaker": breaker}
        values = {kind: drawn[kind] for kind in kinds}
        if chance(0.4):
            values["key"] = lambda number, key: key
        if "rate" in kinds and "breaker" not in kinds and chance(0.5):
            values = {"limits": [Limit(**values, cost=cost_of)]}
        options.update(values)

    def draw_call(self, call):
        # No handler sees when such a job dies, and a higher override lets it run.
        call.is_disturbed |= is_too_costly(call)

    def capacity(self, call, waiting):
        """Return how many jobs like `call` a limiter may have let through before `waiting` could compete with them."""
        if self.may_have_shared_limiter(waiting) or self.may_have_shared_limiter(call):
            # Each limiter orders only the jobs that have reached it.
            return inf
        if limiter_of(waiting) is None:
            return 0
        if limiter_of(call) in self._may_have_opened:
            # A circuit can choose a later job as its probe.
            return inf
        return max(width(own_options(call)), self._widest.get(limiter_of(call), 0))

    def may_have_shared_limiter(self, call):
        return not self._overrides.keys().isdisjoint(shared_limiters(call))

    def has_room(self, call, states):
        """Return whether all the call's limiters would admit a job now, apart from their rates. `states` has them."""
        names = {limiter_of(call), *shared_limiters(call)}
        for state in states:
            if state.name not in names:
                continue
            if state.phase == "probing" or state.until_ms > self.world.now_ms or state.busy >= (state.limit or inf):
                return False
        return True

    def on_admission(self, limiters):
        self._admitted_ms |= {limiter.name: self.world.now_ms for limiter in limiters}

    def last_admission_ms(self, call):
        """Return when one of the call's limiters last admitted a job."""
        return max(self._admitted_ms.get(name, -inf) for name in (limiter_of(call), *shared_limiters(call)))

    def actions(self):
        return {self.open_circuit: 1, self.close_circuit: 0.5, self.set_limit: 1.5, self.reset_limit: 0.7}

    def set_limit(self):
        rng, world = self.rng, self.world
        if not world.calls:
            return
        limited = [call for call in world.calls if limiter_of(call) and call.is_unfinished(world.now_ms)]
        call = rng.choice(limited if limited and world.chance(0.7) else world.calls)
        name = limiter_of(call) if limiter_of(call) and world.chance(0.7) else rng.choice(shared_limiters(call))
        drawn = {"limit": rng.randint(1, 3), "rate": rng.choice(list(RATES))}
        values = {kind: drawn[kind] for kind in rng.sample(sorted(drawn), rng.choice((1, 1, 2)))}
        if name == limiter_of(call) and "cost" in own_options(call) and "rate" in values:
            # A job would leave its line while it costs more than the override.
            values["rate"] = max(values["rate"], own_options(call)["rate"], key=RATES.get)
        self.override(call, name, values, rng.choice((None, 3, 20)))

    def override(self, call, name, values, seconds=None):
        world = self.world
        earlier = self._overrides.get(name)
        if earlier and earlier.values and earlier.until_ms == inf:
            seconds = None  # A temporary change of a permanent override is refused.
        until_ms, merged = world.now_ms + (seconds or inf) * 1000, values
        if earlier and earlier.values and world.now_ms < earlier.until_ms:
            until_ms, merged = until_ms if seconds else earlier.until_ms, earlier.values | values
        self._widest[name] = max(self._widest.get(name, 0), width(own_options(call) | merged))
        self._change(name, Override(call.queue, merged, world.now_ms, until_ms), values, seconds)

    def reset_limit(self):
        if self._overrides:
            name = self.rng.choice(sorted(self._overrides))
            self._change(name, Override(self._overrides[name].queue, {}, self.world.now_ms))

    def _change(self, name, override, given=None, seconds=None):
        world, queue = self.world, override.queue
        before = self._state(name, queue)
        if override.values:
            world.operator.set_limit(name, queue=queue, for_s=seconds, **given)
        else:
            world.operator.reset_limit(name, queue=queue)
        self._overrides[name] = override
        world.log("override", f"{name} {override.values or 'reset'} {seconds or ''}")
        after = self._state(name, queue)
        if not (before and before.waiting and after):
            return
        world.seen["override wakes jobs"] += after.waiting < before.waiting
        if after.phase == "closed" and not after.rate and after.busy < (after.limit or inf):
            # It may wait for jobs that it has woken earlier.
            counts = world.operator.store.stats(queue).counts
            follows = counts["pending"] or counts["active"] > after.busy
            world.check(follows, "waiting jobs follow an override", f"{name} has room, and woke no job")

    def _state(self, name, queue):
        return next((state for state in self.world.operator.limits(queue) if state.name == name), None)

    def _override_of(self, name):
        """Return the overridden values that are in force, and since when that has been so."""
        if (override := self._overrides.get(name)) is None:
            return {}, -inf
        if self.world.now_ms < override.until_ms:
            return override.values, override.since_ms
        self.world.seen["start after an override"] += 1
        return {}, override.until_ms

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
        call, own = run.call, limiter_of(run.call)
        is_open = run.started_ms < self._open_until_ms.get(own, 0)
        self.world.check(not is_open, "an open circuit starts no job", f"{call} started")
        names = [name for name in (own, *shared_limiters(call)) if name and (name == own or self._override_of(name)[0])]
        for name in names:
            self._check_limits(run, name, own_options(call) if name == own else {})
        self._runs.append((run, names))

    def _check_limits(self, run, name, code):
        call, world = run.call, self.world
        values, since_ms = self._override_of(name)
        runs, options = [one for one, names in self._runs if name in names], code | values
        if limit := options.get("limit"):
            running = 1 + sum(one.ended_ms is None for one in runs)
            world.seen["overridden limit reached" if "limit" in values else "limit reached"] += running == limit
            world.check(running <= limit, "a limit holds", f"{call} is job {running} of {limit} at {name}")
        if options.get("rate"):
            rate, period_ms = RATES[options["rate"]]
            recent = [run, *(one for one in runs if one.started_ms > max(since_ms, run.started_ms - period_ms))]
            started = sum(cost_of(one.call.number) for one in recent) if "cost" in code else len(recent)
            world.seen["costs reach a rate"] += len(recent) < started == rate
            world.seen["overridden rate reached" if "rate" in values else "rate reached"] += started == rate
            world.check(started <= rate, "a rate holds", f"{call} uses {started} of {rate} at {name}")

    def forgives(self, call, how):
        """Return whether a failure that is about to be recorded uses no attempt, because its circuit is open."""
        world, breaker = self.world, call.option("breaker")
        if not breaker or breaker.probes_use_attempts or how not in CIRCUIT_FAILURES:
            return False
        if not world.part(StoreFaults).healthy_for_ms and world.is_redis:
            # The circuit may change before the outcome arrives.
            call.is_disturbed = True
            return True
        if (state := self._state(limiter_of(call), call.queue)) is None or state.phase == "closed":
            return False
        later = world.operator.jobs(queue=call.queue, state="delayed") if call.option("sequence") else ()
        holds_back = any(job.sequence == call.option("sequence") for job in later)
        world.log("probe holds back its sequence" if holds_back else "probe uses no attempt", call)
        return not holds_back

    def on_end(self, run, how):
        if run.call.option("breaker") and how in CIRCUIT_FAILURES:
            self._may_have_opened.add(limiter_of(run.call))

    def on_data_loss(self, since_ms):
        self._runs = [(run, names) for run, names in self._runs if not run.call.is_disturbed]
        for name, override in self._overrides.items():
            # The store may have returned to an earlier override.
            self.world.operator.reset_limit(name, queue=override.queue)
            self._overrides[name] = Override(override.queue, {}, self.world.now_ms)
        self._open_until_ms.clear()
