"""Decide which jobs a worker's death counts against."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from batchq.job import Claim, Sealed
from batchq.master.children import Unreaped
from batchq.stores.recovery import Began


class Blame(NamedTuple):
    #: Nonzero for the jobs concerned. The others are released.
    began: Began
    #: If set, the jobs are recorded as lost with this error, which does not count as an attempt.
    lost: str = ""


def assign(dead: Unreaped, seal: Callable[[], Sealed], max_lost: int) -> Blame:
    """`seal` returns the worker's unacknowledged claims on one queue."""

    def began(claim: Claim) -> int:
        return next((run.started_ms for run in dead.runs if run.is_of(claim)), 0)

    def often_released(claim: Claim) -> int:
        return int(claim.forgiven >= max_lost)

    if dead.death.cause == "lost":
        return Blame(began, f"worker {dead.worker} ended with its master, which was killed")
    if dead.death.cause != "crashed":
        return Blame(began)
    suspects = sum(run.under_way for run in dead.runs)
    if not suspects:
        held = seal().claims
        suspects = sum(bool(began(claim)) for claim in held)
        if not suspects and any(map(often_released, held)):
            # Decoding a job or calling its key function can kill every worker that claims it.
            return Blame(often_released, f"{dead.death.text}; the handler had not started")
    if suspects > 1:
        return Blame(began, f"{dead.death.text}; {suspects} jobs were running, so the cause is unknown")
    return Blame(began)
