"""The cells of the matrix. Each is named scenario/traffic.

A cell delivers webhooks, unless its name ends in /plain-N. It then runs an ordinary handler with `limit=10`,
a `Breaker` and N attempts.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from webhooks.circuits.receivers import (
    DOWN,
    ERROR,
    FORBIDDEN,
    GATEWAY_TIMEOUT,
    NOT_FOUND,
    UNREACHABLE,
    Answer,
    Receiver,
    bad_server,
    bucket,
    down,
    down_between,
    flaky,
    flapping,
    healthy,
    window,
)

HOUR = 3600


@dataclass(frozen=True)
class Scenario:
    make_receiver: Callable[[], Receiver] = lambda: healthy
    #: The number of events in a backlog or in steady traffic, and the rate of the latter.
    events: int = 240
    per_second: float = 1
    #: Bad events always get `bad_answer`. A burst of them comes before all other events, or last.
    bad_burst: int = 0
    is_burst_last: bool = False
    bad_share: float = 0
    bad_answer: Answer = ERROR
    #: The length of a long outage, during which the receiver must get few requests.
    outage_s: float = 0
    #: The arguments of an ordinary handler's `Breaker`.
    breaker: dict[str, Any] = field(default_factory=dict)


#: These run with every kind of traffic.
_GENERAL = {
    "down-100s": Scenario(lambda: down(100), events=120, per_second=0.5),
    "unreachable-20m": Scenario(lambda: down(1200, UNREACHABLE), events=80, per_second=0.03, outage_s=1200),
    "down-3h": Scenario(lambda: down(3 * HOUR, ERROR), events=80, per_second=0.005, outage_s=3 * HOUR),
    "gone": Scenario(lambda: down(math.inf, ERROR), events=80, per_second=0.005, outage_s=6 * HOUR),
    "flaps-2": Scenario(lambda: flapping(2)),
    "flaps-3": Scenario(lambda: flapping(3)),
    "flaps-10": Scenario(lambda: flapping(10)),
    "bucket-fast": Scenario(lambda: bucket(10, 10), events=400, per_second=3),
    "bucket-slow": Scenario(lambda: bucket(0.4, 1, refusal=DOWN), events=100, per_second=0.2),
    "bucket-says-when": Scenario(lambda: bucket(2, 5, says_when=True), events=120),
    "window-fast": Scenario(lambda: window(15, 2), events=400, per_second=3),
    "window-slow": Scenario(lambda: window(40, 60), events=200, per_second=0.4),
    "window-says-when": Scenario(lambda: window(40, 60, says_when=True), events=120, per_second=0.4),
    "bad-server": Scenario(lambda: bad_server(4), events=120),
    "random-5%": Scenario(lambda: flaky(0.05), events=120),
    "random-30%": Scenario(lambda: flaky(0.3)),
    "bad-burst": Scenario(events=100, per_second=0.2, bad_burst=50),
    "bad-4%": Scenario(per_second=0.05, bad_share=0.04),
    "bad-30%": Scenario(events=120, per_second=0.2, bad_share=0.3),
    "bad-15%-as-504": Scenario(events=120, per_second=0.1, bad_share=0.15, bad_answer=GATEWAY_TIMEOUT),
    "flaps-3+bad-server": Scenario(lambda: flapping(3, then=bad_server(4)), events=400, per_second=2),
    "flaps-3+bad-30%": Scenario(lambda: flapping(3), bad_share=0.3),
    "down+bucket": Scenario(lambda: down(80, then=bucket(3, 5))),
}
SCENARIOS = _GENERAL | {
    "busy-random-40%": Scenario(lambda: flaky(0.4), events=1000, per_second=5),
    "flaps-3+random-20%": Scenario(lambda: flapping(3, then=flaky(0.2)), events=700, per_second=4),
    "flaps-4+random-20%": Scenario(lambda: flapping(4, then=flaky(0.2)), events=700, per_second=4),
    "down+bad-burst-last": Scenario(lambda: down(100), events=100, bad_burst=50, is_burst_last=True),
    "down-3h-few-events": Scenario(lambda: down(3 * HOUR, ERROR), events=4, outage_s=3 * HOUR),
    "down+bucket-80%-used": Scenario(lambda: down(20, then=bucket(1, 3)), events=600, per_second=0.8),
    "bucket-as-500": Scenario(lambda: bucket(2, 5, refusal=ERROR)),
    "bucket-as-403": Scenario(lambda: bucket(2, 20, refusal=FORBIDDEN), events=120),
    "down-as-404": Scenario(lambda: down(100, NOT_FOUND), events=120, per_second=0.5),
    "down-twice": Scenario(lambda: down(20, then=down_between(30.3, 1500)), events=100),
    "bucket-and-failures=1": Scenario(lambda: bucket(10, 20), events=300, breaker={"failures": 1}),
    "window-and-reset=1": Scenario(
        lambda: window(25, 2), events=700, per_second=11, breaker={"failures": 2, "reset": 1}
    ),
}
CELLS = [
    *(f"{name}/{traffic}" for name in _GENERAL for traffic in ("trickle", "steady", "backlog")),
    "down-3h/steady/plain-3",
    "bucket-fast/backlog/plain-3",
    "bucket-slow/steady/plain-3",
    "bucket-fast/steady/plain-10",
    "flaps-3+bad-server/steady/plain-10",
    "random-30%/backlog/plain-10",
    "bad-burst/steady/plain-3",
    "busy-random-40%/steady",
    "flaps-3+random-20%/steady",
    "flaps-4+random-20%/steady",
    "down+bad-burst-last/backlog",
    "down-3h-few-events/backlog",
    "down+bucket-80%-used/steady",
    "bucket-as-500/steady",
    "bucket-as-403/backlog",
    "down-as-404/steady",
    "down-twice/backlog",
    "bucket-and-failures=1/backlog/plain-10",
    "window-and-reset=1/steady/plain-10",
]


def scenario_of(cell: str) -> Scenario:
    return SCENARIOS[cell.partition("/")[0]]
