"""A variant of the simulation in which every job has a breaker, and the service fails in long runs."""

from dataclasses import replace

from batchq.core.storage.gates import LimiterSpec
from batchq.job import Retried
from tests.contract.machine.simulation import MAX_ATTEMPTS, MAX_CRASHES, OPERATIONS, Simulation
from tests.support.operations import Q

BREAKERS = [
    LimiterSpec("breaker", threshold=2, reset_ms=1000),
    LimiterSpec("limited breaker", limit=3, threshold=3, reset_ms=200, keeps_turn=True),
    LimiterSpec("rated breaker", rate=6, period_ms=2000, threshold=3, reset_ms=1000),
]
WEIGHTS = {"call": 8, "exchange": 30, "admit": 30, "start": 30, "pass_time": 25}


class BacklogSimulation(Simulation):
    def __init__(self, *args):
        super().__init__(*args)
        self.weights = [WEIGHTS.get(name, weight / 10) for name, weight in OPERATIONS.items()]
        self.bias = dict.fromkeys(self.bias, 0.1)
        self.breaker = self.rng.choice(BREAKERS)
        self.is_failing = True
        #: The paces that the store and the model have agreed on.
        self.paces = set()

    def draw(self, **options):
        call = super().draw(**options)
        others = [one for one in call.limiters if one.name != self.breaker.name]
        self.calls[call.number] = replace(call, limiters=(self.breaker, *others))
        return self.calls[call.number]

    def draw_outcome(self, attempt):
        if not attempt.has_started or self.chance(0.1):
            return super().draw_outcome(attempt)
        is_probe = self.model.limiters.get(self.breaker).phase == "probing"
        self.is_failing ^= self.chance(0.2)
        if is_probe or not self.is_failing:
            return self.completed(attempt)
        return Retried(attempt.claim, 0, attempt.row.get("max", MAX_ATTEMPTS), self.error(), "failed", MAX_CRASHES)

    def pass_time(self):
        self.advance(self.rng.choice([10, 100, 450, 1000]))
        self.promote()

    def check_wake_ups(self, claimed=()):
        super().check_wake_ups(claimed)
        paces = {one.name: one.pace for one in self.store.gates(Q) if one.pace}
        assert paces == self.model.limiters.paces()
        self.paces.update(paces.values())
