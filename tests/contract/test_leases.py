"""Registering workers and renewing their leases."""

from batchq.core.formats.states import ResultCode
from batchq.core.storage.store import Store
from batchq.job import Completed, Renewal
from tests.support.operations import (
    DRIFT_MS,
    LEASE_MS,
    Q,
    acknowledge_one,
    active,
    lost,
    put,
    recover,
    register_worker,
    take,
)
from tests.support.stores import Backend


def test_lease_counts_from_the_store_clock(store: Store) -> None:
    before = store.now_ms()
    assert store.register(Q, "w1", LEASE_MS) is ResultCode.OK
    leases = store.leases(Q)
    assert set(leases.ends) == {"w1"}
    assert before + LEASE_MS <= leases.ends["w1"] <= leases.now_ms + LEASE_MS + 1


def test_registering_again_restarts_the_lease(store: Store, clock: Backend) -> None:
    register_worker(store)
    clock.advance(10_000)
    assert store.register(Q, "w1", LEASE_MS) is ResultCode.OK
    leases = store.leases(Q)
    assert abs(leases.ends["w1"] - leases.now_ms - LEASE_MS) < DRIFT_MS


def test_sealed_worker_cannot_register_again(store: Store) -> None:
    register_worker(store)
    active(store, "a")
    assert store.seal(Q, "w1").code is ResultCode.OK
    assert store.register(Q, "w1", LEASE_MS) is ResultCode.SEALED
    assert store.leases(Q).ends == {"w1": 0}


def test_leases_are_separate_for_each_queue(store: Store) -> None:
    register_worker(store, queue="mail")
    put(store, "a", queue="images")
    assert store.claim("images", "w1", 1, 0).code is ResultCode.UNKNOWN
    register_worker(store, queue="images")
    store.seal("mail", "w1")
    assert store.claim("images", "w1", 1, 0).code is ResultCode.OK


def test_registering_and_leaving_changes_no_total(store: Store) -> None:
    register_worker(store)
    assert not any(store.stats(Q).totals.values())
    assert store.seal(Q, "w1").claims == ()
    assert store.reap(Q, "w1") == 0
    assert not any(store.stats(Q).totals.values())
    assert store.leases(Q).ends == {}


def test_new_worker_can_register_after_another_was_reaped(store: Store) -> None:
    register_worker(store)
    claim = active(store, "a")
    store.seal(Q, "w1")
    assert recover(store, "w1", [lost(claim)]) == 0
    assert store.register(Q, "w2", LEASE_MS) is ResultCode.OK


def test_renew_extends_only_the_listed_workers(store: Store, clock: Backend) -> None:
    for worker in ("w1", "w2", "w3"):
        register_worker(store, worker)
    old = store.leases(Q).ends["w3"]
    clock.advance(10_000)
    before = store.now_ms()
    assert store.renew(Q, ["w1", "w2"], LEASE_MS) == Renewal((ResultCode.OK, ResultCode.OK), ())
    leases = store.leases(Q)
    for worker in ("w1", "w2"):
        assert before + LEASE_MS <= leases.ends[worker] <= leases.now_ms + LEASE_MS + 1
    assert leases.ends["w3"] == old


def test_renew_reports_sealed_and_unknown_workers_in_order(store: Store) -> None:
    register_worker(store, "w1")
    register_worker(store, "gone")
    active(store, "a", "gone")
    store.seal(Q, "gone")
    assert store.renew(Q, ["gone", "w1", "nobody"], LEASE_MS).codes == (
        ResultCode.SEALED,
        ResultCode.OK,
        ResultCode.UNKNOWN,
    )
    assert store.leases(Q).ends["gone"] == 0
    assert "nobody" not in store.leases(Q).ends


def test_renew_without_workers_returns_no_codes(store: Store) -> None:
    assert store.renew(Q, [], LEASE_MS) == Renewal((), ())


def test_expired_lease_can_be_renewed_until_it_is_sealed(store: Store, clock: Backend) -> None:
    register_worker(store)
    claim = active(store, "a")
    clock.advance(10 * LEASE_MS)
    assert store.renew(Q, ["w1"], LEASE_MS).codes == (ResultCode.OK,)
    assert acknowledge_one(store, Completed(claim)) is ResultCode.OK


def test_renew_returns_cancellation_requests_until_their_jobs_end(store: Store) -> None:
    for worker in ("w1", "w2"):
        register_worker(store, worker)
    put(store, "a", "b", "c")
    one, two = take(store, "w1", 2)
    [three] = take(store, "w2", 1)
    assert store.renew(Q, ["w1", "w2"], LEASE_MS).to_cancel == ()
    assert store.cancel(Q, ["b", "c"]) == [ResultCode.MARKED, ResultCode.MARKED]
    assert store.renew(Q, ["w1"], LEASE_MS).to_cancel == (("w1", "b", 1),)
    assert set(store.renew(Q, ["w1", "w2"], LEASE_MS).to_cancel) == {("w1", "b", 1), ("w2", "c", 1)}
    assert acknowledge_one(store, Completed(two)) is ResultCode.OK
    assert store.renew(Q, ["w1", "w2"], LEASE_MS).to_cancel == (("w2", "c", 1),)
    store.acknowledge(Q, "w2", [Completed(three)])
    store.acknowledge(Q, "w1", [Completed(one)])
    assert store.renew(Q, ["w1", "w2"], LEASE_MS).to_cancel == ()


def test_leases_are_shortened_after_the_clock_goes_back(store: Store, clock: Backend) -> None:
    """Otherwise a dead worker would keep its claims for as long as the clock had jumped."""
    register_worker(store, "w1")
    register_worker(store, "gone")
    clock.advance(-3_600_000)
    assert store.leases(Q).ends["gone"] > store.now_ms() + 3_000_000
    store.renew(Q, ["w1"], LEASE_MS)
    leases = store.leases(Q)
    assert abs(leases.ends["gone"] - leases.now_ms - LEASE_MS) < DRIFT_MS
    assert abs(leases.ends["w1"] - leases.now_ms - LEASE_MS) < DRIFT_MS


def test_longer_lease_of_another_worker_is_not_shortened(store: Store) -> None:
    register_worker(store, "long", lease_ms=120_000)
    register_worker(store, "w1")
    end = store.leases(Q).ends["long"]
    store.renew(Q, ["w1"], LEASE_MS)
    assert store.leases(Q).ends["long"] == end


def test_lease_that_was_extended_for_a_reload_is_not_shortened(store: Store) -> None:
    register_worker(store, "reloading")
    register_worker(store, "w1")
    store.renew(Q, ["reloading"], 10 * LEASE_MS)
    end = store.leases(Q).ends["reloading"]
    store.renew(Q, ["w1"], LEASE_MS)
    assert store.leases(Q).ends["reloading"] == end
