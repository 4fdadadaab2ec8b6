"""Acknowledgements that are stale, repeated or resent after a lost reply."""

import pytest

from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.store import Store
from batchq.job import Claim, Completed, Released
from tests.support.operations import (
    OUTCOMES,
    Q,
    a_job,
    acknowledge_one,
    active,
    listed,
    put,
    register_worker,
    snapshot,
    take,
    totals,
)
from tests.support.stores import Backend


def other_worker(store: Store, clock: Backend, claim: Claim) -> tuple[str, Claim]:
    """Another worker presents the claim."""
    register_worker(store, "w2")
    return "w2", claim


def unregistered_worker(store: Store, clock: Backend, claim: Claim) -> tuple[str, Claim]:
    """A worker without a lease presents the claim."""
    return "nobody", claim


def older_token(store: Store, clock: Backend, claim: Claim) -> tuple[str, Claim]:
    """The same worker has claimed the job again since."""
    assert acknowledge_one(store, Released(claim)) is ResultCode.OK
    take(store)
    return "w1", claim


def newer_token(store: Store, clock: Backend, claim: Claim) -> tuple[str, Claim]:
    """The token was never issued."""
    return "w1", claim._replace(token=claim.token + 1)


def taken_over(store: Store, clock: Backend, claim: Claim) -> tuple[str, Claim]:
    """The worker was reaped, and another one runs the job."""
    register_worker(store, "w2")
    store.seal(Q, "w1")
    assert acknowledge_one(store, Released(claim)) is ResultCode.OK
    take(store, "w2")
    return "w1", claim


def reused_id(store: Store, clock: Backend, claim: Claim) -> tuple[str, Claim]:
    """The job completed, and another worker holds a new job with the same id and token."""
    register_worker(store, "w2")
    assert acknowledge_one(store, Completed(claim)) is ResultCode.OK
    assert active(store, "a", "w2").token == claim.token
    return "w1", claim


def already_completed(store: Store, clock: Backend, claim: Claim) -> tuple[str, Claim]:
    """The job was completed and deleted."""
    assert acknowledge_one(store, Completed(claim)) is ResultCode.OK
    return "w1", claim


def delayed_again(store: Store, clock: Backend, claim: Claim) -> tuple[str, Claim]:
    """The job is waiting for a retry."""
    assert acknowledge_one(store, OUTCOMES["retry"](claim)) is ResultCode.OK
    return "w1", claim


def pending_again(store: Store, clock: Backend, claim: Claim) -> tuple[str, Claim]:
    """The claim was released, and the job is pending."""
    assert acknowledge_one(store, Released(claim)) is ResultCode.OK
    return "w1", claim


def already_dead(store: Store, clock: Backend, claim: Claim) -> tuple[str, Claim]:
    """The job is dead."""
    assert acknowledge_one(store, OUTCOMES["bury"](claim)) is ResultCode.OK
    return "w1", claim


STALE_CLAIMS = [
    other_worker,
    unregistered_worker,
    older_token,
    newer_token,
    taken_over,
    reused_id,
    already_completed,
    delayed_again,
    pending_again,
    already_dead,
]


@pytest.mark.parametrize("outcome_name", OUTCOMES)
@pytest.mark.parametrize("stale", STALE_CLAIMS)
def test_stale_claim_is_refused_and_changes_nothing(store: Store, clock: Backend, outcome_name: str, stale) -> None:
    """It is counted as fenced, unless the request is marked as resent."""
    register_worker(store)
    worker, claim = stale(store, clock, active(store, "a", priority=2))
    put(store, a_job("neighbour"), a_job("later", delay_ms=60_000))
    before, fenced = snapshot(store), totals(store)["fenced"]
    outcome = OUTCOMES[outcome_name](claim)
    assert acknowledge_one(store, outcome, worker) is ResultCode.STALE
    assert snapshot(store) == before
    assert totals(store)["fenced"] == fenced + 1
    assert acknowledge_one(store, outcome, worker, again=True) is ResultCode.SETTLED
    assert snapshot(store) == before
    assert totals(store)["fenced"] == fenced + 1


@pytest.mark.parametrize("outcome_name", OUTCOMES)
def test_resent_outcome_is_applied_once(store: Store, outcome_name: str) -> None:
    register_worker(store)
    outcome = OUTCOMES[outcome_name](active(store, "a"))
    assert acknowledge_one(store, outcome) is ResultCode.OK
    before = snapshot(store)
    assert acknowledge_one(store, outcome, again=True) is ResultCode.SETTLED
    assert snapshot(store) == before
    assert totals(store)["fenced"] == 0


@pytest.mark.parametrize("outcome_name", OUTCOMES)
def test_resent_outcome_is_applied_if_the_first_request_never_arrived(store: Store, outcome_name: str) -> None:
    register_worker(store)
    assert acknowledge_one(store, OUTCOMES[outcome_name](active(store, "a")), again=True) is ResultCode.OK
    assert listed(store, State.ACTIVE) == []


@pytest.mark.parametrize("outcome_name", OUTCOMES)
def test_claim_listed_twice_in_one_call_is_acknowledged_once(store: Store, outcome_name: str) -> None:
    register_worker(store)
    outcome = OUTCOMES[outcome_name](active(store, "a"))
    codes = store.acknowledge(Q, "w1", [outcome, outcome])
    assert sorted(codes) == [ResultCode.OK, ResultCode.STALE]
    assert totals(store)["fenced"] == 1


@pytest.mark.parametrize("outcome_name", OUTCOMES)
def test_stale_outcomes_do_not_affect_the_others_in_a_call(store: Store, outcome_name: str) -> None:
    register_worker(store)
    put(store, *(f"a{n}" for n in range(6)))
    claims = take(store, want=6)
    store.acknowledge(Q, "w1", [Completed(claims[1]), Completed(claims[4])])
    codes = store.acknowledge(Q, "w1", [OUTCOMES[outcome_name](claim) for claim in claims])
    assert codes == [ResultCode.OK, ResultCode.STALE, ResultCode.OK, ResultCode.OK, ResultCode.STALE, ResultCode.OK]
    assert listed(store, State.ACTIVE) == []
