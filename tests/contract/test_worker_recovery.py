"""Recovering a lost worker's jobs: `seal` revokes its lease, and `reap` deletes the lease afterwards."""

import pytest

from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.store import Store
from batchq.job import Completed, Released, Sealed
from tests.support.operations import (
    LEASE_MS,
    OUTCOMES,
    Q,
    a_job,
    acknowledge_one,
    active,
    listed,
    lost,
    nonzero,
    put,
    read,
    recover,
    register_worker,
    retried,
    snapshot,
    take,
    totals,
)
from tests.support.stores import Backend


def test_seal_returns_the_claims_with_their_data_and_counters(store: Store, clock: Backend) -> None:
    register_worker(store)
    assert acknowledge_one(store, retried(active(store, "a"), cause="crashed")) is ResultCode.OK
    clock.advance(20_000)
    put(store, "b")
    claims = take(store, want=5)
    sealed = store.seal(Q, "w1")
    assert sealed.code is ResultCode.OK
    assert sorted(sealed.claims) == sorted(claim for claim in claims)
    by_id = {claim.id: claim for claim in sealed.claims}
    assert (by_id["a"].token, by_id["a"].crashes, by_id["b"].token) == (2, 1, 1)
    assert store.leases(Q).ends == {"w1": 0}


def test_sealed_worker_cannot_renew_claim_or_register(store: Store) -> None:
    register_worker(store)
    active(store, "a")
    store.seal(Q, "w1")
    assert store.renew(Q, ["w1"], LEASE_MS).codes == (ResultCode.SEALED,)
    assert store.claim(Q, "w1", 1, 1).code is ResultCode.SEALED
    assert store.register(Q, "w1", LEASE_MS) is ResultCode.SEALED
    assert store.leases(Q).ends == {"w1": 0}


def test_unknown_worker_cannot_be_sealed(store: Store) -> None:
    assert store.seal(Q, "nobody") == Sealed(ResultCode.UNKNOWN, ())
    assert store.leases(Q).ends == {}


def test_seal_is_refused_if_the_lease_was_renewed_since_it_was_read(store: Store, clock: Backend) -> None:
    register_worker(store)
    claim = active(store, "a")
    seen = store.leases(Q).ends["w1"]
    clock.advance(5_000)
    store.renew(Q, ["w1"], LEASE_MS)
    before = snapshot(store)
    assert store.seal(Q, "w1", seen) == Sealed(ResultCode.RENEWED, ())
    assert snapshot(store) == before
    assert store.seal(Q, "w1", store.leases(Q).ends["w1"]).claims == (claim,)


@pytest.mark.parametrize("checks_lease_end", [True, False])
def test_repeated_seal_returns_the_claims_still_held(store: Store, checks_lease_end: bool) -> None:
    register_worker(store)
    put(store, "a", "b", "c")
    claims = take(store, want=3)
    seen = store.leases(Q).ends["w1"] if checks_lease_end else None
    assert len(store.seal(Q, "w1", seen).claims) == 3
    assert acknowledge_one(store, Completed(claims[1])) is ResultCode.OK
    again = store.seal(Q, "w1", seen)
    assert again.code is ResultCode.OK
    assert sorted(claim.id for claim in again.claims) == ["a", "c"]
    assert store.seal(Q, "w1", store.leases(Q).ends["w1"]).code is ResultCode.OK


def test_repeated_seal_counts_reaped_jobs_once(store: Store) -> None:
    register_worker(store)
    put(store, "a", "b")
    take(store, want=2)
    for _ in range(3):
        store.seal(Q, "w1")
    assert totals(store)["reaped"] == 2


@pytest.mark.parametrize("outcome_name", OUTCOMES)
def test_claims_of_a_sealed_worker_can_be_acknowledged(store: Store, outcome_name: str) -> None:
    register_worker(store)
    claim = active(store, "a")
    store.seal(Q, "w1")
    assert acknowledge_one(store, OUTCOMES[outcome_name](claim)) is ResultCode.OK
    assert store.seal(Q, "w1").claims == ()
    assert acknowledge_one(store, OUTCOMES[outcome_name](claim)) is ResultCode.STALE


def test_seal_does_not_affect_other_workers(store: Store) -> None:
    register_worker(store, "w1")
    register_worker(store, "w2")
    put(store, "a", "b")
    take(store, "w1")
    [claim] = take(store, "w2")
    store.seal(Q, "w1")
    assert acknowledge_one(store, Completed(claim), "w2") is ResultCode.OK
    assert store.renew(Q, ["w2"], LEASE_MS).codes == (ResultCode.OK,)


def test_lost_claim_is_delayed_and_spends_no_attempt(store: Store, clock: Backend) -> None:
    register_worker(store, "w1")
    register_worker(store, "w2")
    claim = active(store, "a")
    before = store.now_ms()
    store.seal(Q, "w1")
    assert recover(store, "w1", [lost(claim, 30_000)]) == 0
    job = read(store, "a")
    assert (job.state, job.attempts, job.forgiven, job.lost, job.worker) == (State.DELAYED, 1, 1, 1, "")
    assert before + 30_000 <= job.since_ms <= store.now_ms() + 30_001
    assert [error["error"] for error in job.errors] == ["lease expired"]
    clock.advance(40_000)
    [claim] = take(store, "w2")
    assert (claim.token, claim.attempt, claim.lost, claim.crashes) == (2, 1, 1, 0)
    assert nonzero(store) == {"enqueued": 1, "reaped": 1, "lost": 1, "promoted": 1}


def test_lease_is_deleted_only_when_no_claim_is_left(store: Store) -> None:
    register_worker(store)
    put(store, "a", "b", "c")
    claims = take(store, want=3)
    store.seal(Q, "w1")
    assert recover(store, "w1", [lost(claims[0])]) == 2
    assert store.leases(Q).ends == {"w1": 0}
    assert store.reap(Q, "w1") == 2
    assert acknowledge_one(store, Released(claims[1])) is ResultCode.OK
    assert store.leases(Q).ends == {"w1": 0}
    assert recover(store, "w1", [lost(claims[2])]) == 0
    assert store.leases(Q).ends == {}


def test_reaping_a_worker_without_claims_deletes_its_lease(store: Store) -> None:
    register_worker(store)
    assert acknowledge_one(store, Completed(active(store, "a"))) is ResultCode.OK
    store.seal(Q, "w1")
    assert store.reap(Q, "w1") == 0
    assert store.leases(Q).ends == {}


def test_worker_that_is_not_sealed_is_not_reaped(store: Store) -> None:
    """Otherwise the worker could renew its lease during the recovery."""
    register_worker(store)
    active(store, "a")
    before = snapshot(store)
    assert store.reap(Q, "w1") == -1
    assert store.reap(Q, "nobody") == -1
    assert snapshot(store) == before


def test_repeated_recovery_counts_each_loss_once(store: Store) -> None:
    register_worker(store)
    put(store, "a", "b")
    one, two = take(store, want=2)
    store.seal(Q, "w1")
    assert recover(store, "w1", [lost(one)]) == 1
    before = snapshot(store)
    assert recover(store, "w1", [lost(one)]) == 1
    assert snapshot(store) == before
    assert recover(store, "w1", [lost(two)]) == 0
    assert recover(store, "w1", [lost(two)]) == -1
    assert [read(store, id).lost for id in ("a", "b")] == [1, 1]


def test_recovery_ignores_claims_held_under_another_token_or_worker(store: Store) -> None:
    register_worker(store, "w1")
    register_worker(store, "w2")
    old = active(store, "a", "w1")
    assert acknowledge_one(store, Released(old)) is ResultCode.OK
    [newer] = take(store, "w1")
    put(store, "b")
    [other] = take(store, "w2")
    store.seal(Q, "w1")
    assert recover(store, "w1", [lost(old), lost(other)]) == 1
    assert sorted(listed(store, State.ACTIVE)) == ["a", "b"]
    assert acknowledge_one(store, Completed(newer), "w1") is ResultCode.OK


def test_job_lost_too_often_dies_as_poison(store: Store, clock: Backend) -> None:
    put(store, "a")
    for n in (1, 2, 3):
        register_worker(store, f"w{n}")
        [claim] = take(store, f"w{n}")
        assert (claim.lost, claim.attempt) == (n - 1, 1)
        store.seal(Q, f"w{n}")
        assert recover(store, f"w{n}", [lost(claim, max_lost=3)]) == 0
        clock.advance(20_000)
        store.promote(Q)
    job = read(store, "a")
    assert (job.state, job.reason, job.lost, job.attempts, job.attempt) == (State.DEAD, "poison", 3, 3, 0)
    assert nonzero(store) == {"enqueued": 1, "reaped": 3, "lost": 3, "promoted": 2, "dead": 1}


def test_lost_job_with_a_cancellation_request_is_cancelled(store: Store) -> None:
    register_worker(store)
    put(store, "a", "b")
    claims = take(store, want=2)
    store.cancel(Q, ["a"])
    store.seal(Q, "w1")
    assert recover(store, "w1", [lost(claim) for claim in claims]) == 0
    assert store.get(Q, "a") is None
    assert listed(store, State.DELAYED) == ["b"]
    assert nonzero(store) == {"enqueued": 2, "reaped": 2, "lost": 1, "cancelled": 1}


def test_lost_jobs_keep_priority_and_order(store: Store, clock: Backend) -> None:
    register_worker(store, "w1")
    register_worker(store, "w2")
    put(store, *(a_job(f"a{n}", priority=n % 2) for n in range(6)))
    claims = take(store, want=6)
    store.seal(Q, "w1")
    assert recover(store, "w1", [lost(claim) for claim in claims]) == 0
    clock.advance(20_000)
    assert [claim.id for claim in take(store, "w2", 6)] == ["a1", "a3", "a5", "a0", "a2", "a4"]


def test_worker_with_more_claims_than_fit_one_store_call_is_recovered(store: Store) -> None:
    register_worker(store)
    ids = [f"a{n}" for n in range(600)]
    put(store, *ids[:480])
    put(store, *ids[480:])
    held = 0
    while got := store.claim(Q, "w1", 480, held).claims:
        held += len(got)
    sealed = store.seal(Q, "w1")
    assert len(sealed.claims) == 600
    assert recover(store, "w1", [lost(claim) for claim in sealed.claims]) == 0
    assert sorted(listed(store, State.DELAYED)) == sorted(ids)
    assert store.leases(Q).ends == {}
    assert [totals(store)[name] for name in ("reaped", "lost")] == [600, 600]
