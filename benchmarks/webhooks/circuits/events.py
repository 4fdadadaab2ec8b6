"""The seeded events of one cell, and what becomes of them. An event is known by its number."""

import itertools
import math
import random
from collections import Counter
from typing import NamedTuple

from webhooks.circuits.cells import HOUR, SCENARIOS, Scenario
from webhooks.circuits.receivers import OK, Answer


class Result(NamedTuple):
    """Only `requests_in_outage` includes the bad events. An event that has not arrived has an endless wait."""

    dead: int
    left: int
    median_s: float
    p95_s: float
    failed_requests: int
    requests_in_outage: int


class Events:
    def __init__(self, name: str, traffic: str, seed: int) -> None:
        self.scenario = scenario = SCENARIOS[name]
        draw = random.Random(f"{name} {traffic} {seed}")
        self.times_s = [0.0] * scenario.bad_burst + _enqueue_times_s(scenario, traffic, draw)
        first = 0 if scenario.is_burst_last else scenario.bad_burst
        outside_burst = range(first, first + len(self.times_s) - scenario.bad_burst)
        self._good = {event for event in outside_burst if draw.random() >= scenario.bad_share}
        # Drawn in advance, so that an attempt has the same luck with and without a breaker.
        self._lucks = [draw.random() for _ in range(4999)]
        grace_s = 3 * HOUR if scenario.outage_s else HOUR
        self._end_s = max(self.times_s[-1], scenario.outage_s) + grace_s
        self._receiver = scenario.make_receiver()
        self._attempts: Counter[int] = Counter()
        self._waits_s: list[float] = []
        self._dead = self._failed_requests = self._requests_in_outage = 0

    def send(self, event: int, now_s: float) -> Answer:
        self._attempts[event] += 1
        luck = self._lucks[(event + 613 * self._attempts[event]) % len(self._lucks)]
        answer = self._receiver(now_s, luck)
        if now_s < self.scenario.outage_s:
            self._requests_in_outage += 1
        if event not in self._good:
            return self.scenario.bad_answer if answer is OK else answer
        if answer is OK:
            self._waits_s.append(round(now_s - self.times_s[event]))
        else:
            self._failed_requests += 1
        return answer

    def count_death(self, event: int) -> None:
        if event in self._good:
            self._dead += 1

    def are_over(self, now_s: float) -> bool:
        return now_s >= self._end_s or len(self._waits_s) + self._dead == len(self._good)

    def result(self) -> Result:
        missing = len(self._good) - len(self._waits_s)
        waits_s = sorted(self._waits_s) + [math.inf] * missing
        return Result(
            dead=self._dead,
            left=missing - self._dead,
            median_s=waits_s[len(waits_s) // 2],
            p95_s=waits_s[len(waits_s) * 95 // 100],
            failed_requests=self._failed_requests,
            requests_in_outage=self._requests_in_outage,
        )


def _enqueue_times_s(scenario: Scenario, traffic: str, draw: random.Random) -> list[float]:
    def at_random(count: int, per_second: float) -> list[float]:
        gaps_s = (draw.expovariate(per_second) for _ in range(count))
        return [round(at_s, 3) for at_s in itertools.accumulate(gaps_s)]

    if traffic == "trickle":
        return at_random(25, 1 / 120)
    if traffic == "steady":
        return [0.0] * 30 + at_random(scenario.events - 30, scenario.per_second)
    return [0.0] * scenario.events
