"""Helpers that admit jobs through limiters."""

from collections.abc import Sequence

from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.gates import Admission, GateState, LimiterSpec
from batchq.core.storage.store import Store
from batchq.job import Claim, Outcome, Retried
from tests.support.operations import Q, acknowledge_one, an_error


def request_admission(
    store: Store, claims: Sequence[Claim], *limiters: LimiterSpec, worker: str = "w1", again: bool = False
) -> list[ResultCode]:
    return store.admit(Q, worker, [Admission(claim, limiters) for claim in claims], again=again)


def claim_and_admit(store: Store, *limiters: LimiterSpec, want: int = 100, worker: str = "w1") -> list[Claim]:
    """Claim the pending jobs, and return those that are admitted."""
    held = len(store.jobs(Q, State.ACTIVE, limit=1000).jobs) if worker == "w1" else 0
    claims = store.claim(Q, worker, want, held).claims
    codes = request_admission(store, claims, *limiters, worker=worker)
    return [claim for claim, code in zip(claims, codes, strict=True) if code is ResultCode.OK]


def ids(claims: Sequence[Claim]) -> list[str]:
    return [claim.id for claim in claims]


def limiter_state(store: Store, name: str) -> GateState | None:
    return next((state for state in store.gates(Q) if state.name == name), None)


def acknowledge(store: Store, outcome: Outcome, worker: str = "w1") -> ResultCode:
    return acknowledge_one(store, outcome, worker)


def failed(claim: Claim, max_attempts: int = 9, cause: str = "failed") -> Retried:
    return Retried(claim, 60_000, max_attempts, an_error("no"), cause)
