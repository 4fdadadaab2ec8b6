"""Pausing and resuming a queue."""

from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.store import Store
from batchq.job import Completed
from tests.support.operations import (
    OUTCOMES,
    Q,
    a_job,
    acknowledge_one,
    is_notified,
    listed,
    put,
    register_worker,
    take,
)
from tests.support.stores import Backend


def test_pause_stops_claims_and_nothing_else(store: Store, clock: Backend) -> None:
    register_worker(store)
    put(store, "a", "b", "c", "d", "e", "f")
    claims = take(store, want=5)
    store.pause(Q)
    assert store.stats(Q).paused is True
    for make, claim in zip(OUTCOMES.values(), claims, strict=True):
        assert acknowledge_one(store, make(claim)) is ResultCode.OK
    put(store, a_job("later", delay_ms=10_000), "g")
    assert store.cancel(Q, ["f"]) == [ResultCode.CANCELLED]
    clock.advance(20_000)
    assert store.promote(Q).moved == 3
    assert sorted(listed(store, State.PENDING)) == ["b", "d", "e", "g", "later"]
    assert store.claim(Q, "w1", 5, 0).code is ResultCode.PAUSED


def test_one_resume_ends_a_repeated_pause(store: Store) -> None:
    register_worker(store)
    put(store, "a")
    store.pause(Q)
    store.pause(Q)
    assert store.claim(Q, "w1", 1, 0).code is ResultCode.PAUSED
    store.resume(Q)
    assert store.claim(Q, "w1", 1, 0).code is ResultCode.OK


def test_pause_affects_only_its_queue(store: Store) -> None:
    for queue in ("mail", "images"):
        register_worker(store, queue=queue)
        put(store, "a", queue=queue)
    store.pause("mail")
    assert store.claim("mail", "w1", 1, 0).code is ResultCode.PAUSED
    [claim] = take(store, queue="images")
    assert acknowledge_one(store, Completed(claim), queue="images") is ResultCode.OK


def test_queue_can_be_paused_before_its_first_job(store: Store) -> None:
    store.pause(Q)
    assert store.queues() == []
    register_worker(store)
    put(store, "a")
    assert store.claim(Q, "w1", 1, 0).code is ResultCode.PAUSED
    assert store.stats(Q).paused is True


def test_claims_continue_in_order_after_resume(store: Store) -> None:
    register_worker(store)
    put(store, "a", a_job("top", priority=1))
    store.pause(Q)
    put(store, "b", a_job("top2", priority=1))
    store.resume(Q)
    assert store.stats(Q).paused is False
    assert [claim.id for claim in take(store, want=5)] == ["top", "top2", "a", "b"]


def test_resume_wakes_idle_workers(store: Store) -> None:
    put(store, "a")
    store.pause(Q)
    waiter = store.wake_waiter([Q])
    try:
        waiter.arm()
        while is_notified(waiter, 0.05):  # Discard notifications from before the pause.
            waiter.arm()
        store.resume(Q)
        assert is_notified(waiter)
    finally:
        waiter.close()


def test_resume_of_a_running_queue_changes_nothing(store: Store) -> None:
    store.resume(Q)
    put(store, "a")
    store.resume(Q)
    assert listed(store, State.PENDING) == ["a"]
    assert store.stats(Q).paused is False
