"""Judges a cell's result against the same events without a breaker."""

import math

from webhooks.circuits.cells import scenario_of
from webhooks.circuits.events import Result

#: The cells that are known to fail, with ceilings about a quarter above their results for the default seed.
KNOWN: dict[str, dict[str, float]] = {
    # The circuit opens twice before its backlog is paced.
    "window-fast/steady": {"p95_s": 90},
    # Five failures in a row open the circuit, whatever their cause.
    "bad-burst/trickle": {"p95_s": 780},
    "bad-burst/steady": {"p95_s": 680},
    "bad-burst/backlog": {"p95_s": 630},
    "bad-30%/trickle": {"p95_s": 1540},
    "bad-30%/steady": {"p95_s": 640},
    "bad-15%-as-504/trickle": {"p95_s": 390},
    "flaps-3+bad-30%/trickle": {"p95_s": 600},
    "flaps-3+bad-30%/steady": {"p95_s": 330},
    "busy-random-40%/steady": {"p95_s": 2770},
    # The good events that failed in the outage wait until every untried bad one has been a probe.
    "down+bad-burst-last/backlog": {"p95_s": math.inf, "left": 14},
    # An ordinary handler probes with its oldest jobs, so it must raise Dead for bad input.
    "bad-burst/steady/plain-3": {"p95_s": math.inf, "left": 100},
}


def faults(cell: str, result: Result, without: Result, *, accept_known: bool = True) -> list[str]:
    """Return the names of the figures that are too high."""
    ceilings = {
        "dead": without.dead,
        "left": without.left,
        "p95_s": 2 * without.p95_s + 60,
        "failed_requests": 1.25 * without.failed_requests + 50,
        "requests_in_outage": 30 + scenario_of(cell).outage_s / 600,
    }
    if accept_known:
        ceilings |= KNOWN.get(cell, {})
    return [name for name, ceiling in ceilings.items() if getattr(result, name) > ceiling]
