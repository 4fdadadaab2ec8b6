"""Helpers that admit jobs through limiters."""

from __future__ import annotations

from collections.abc import Sequence

from batchq.core.gates import Admission, Gate, GateState
from batchq.core.states import ResultCode, State
from batchq.core.store import Store
from batchq.job import Claim, Outcome, Retried
from tests.support.operations import Q, acknowledge_one, an_error


def ask(
    store: Store, claims: Sequence[Claim], *gates: Gate, worker: str = "w1", again: bool = False
) -> list[ResultCode]:
    return store.admit(Q, worker, [Admission(claim, gates) for claim in claims], again=again)


def passing(store: Store, *gates: Gate, want: int = 100, worker: str = "w1") -> list[Claim]:
    """Claims what there is, and answers those that may run."""
    held = len(store.jobs(Q, State.ACTIVE, limit=1000).jobs) if worker == "w1" else 0
    claims = store.claim(Q, worker, want, held).claims
    words = ask(store, claims, *gates, worker=worker)
    return [claim for claim, word in zip(claims, words, strict=True) if word is ResultCode.OK]


def ids(claims: Sequence[Claim]) -> list[str]:
    return [claim.id for claim in claims]


def gate(store: Store, name: str) -> GateState | None:
    return next((one for one in store.gates(Q) if one.name == name), None)


def end(store: Store, outcome: Outcome, worker: str = "w1") -> ResultCode:
    return acknowledge_one(store, outcome, worker)


def failed(claim: Claim, most: int = 9, cause: str = "failed") -> Retried:
    return Retried(claim, 60_000, most, an_error("no"), cause)
