"""pause: no claims from this queue."""

from __future__ import annotations

from batchq.core.states import ResultCode, State
from batchq.core.store import Store
from batchq.job import Completed
from tests.support.operations import OUTCOMES, Q, a_job, acknowledge_one, listed, put, register_worker, take
from tests.support.stores import Backend


def test_pause_stops_claims_and_nothing_else(store: Store, clock: Backend) -> None:
    """Enqueues, settling, promotion and cancel go on."""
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
    assert store.claim(Q, "w1", 5, 0).word is ResultCode.PAUSED


def test_pause_can_be_repeated(store: Store) -> None:
    """Twice paused is paused; one resume ends it."""
    register_worker(store)
    put(store, "a")
    store.pause(Q)
    store.pause(Q)
    assert store.claim(Q, "w1", 1, 0).word is ResultCode.PAUSED
    store.resume(Q)
    assert store.claim(Q, "w1", 1, 0).word is ResultCode.OK


def test_pause_is_of_one_queue(store: Store) -> None:
    """The others go on."""
    for queue in ("mail", "images"):
        register_worker(store, queue=queue)
        put(store, "a", queue=queue)
    store.pause("mail")
    assert store.claim("mail", "w1", 1, 0).word is ResultCode.PAUSED
    [claim] = take(store, queue="images")
    assert acknowledge_one(store, Completed(claim), queue="images") is ResultCode.OK


def test_queue_can_be_paused_before_its_first_job(store: Store) -> None:
    """A deploy pauses first and enqueues then. A pause makes no queue."""
    store.pause(Q)
    assert store.queues() == []
    register_worker(store)
    put(store, "a")
    assert store.claim(Q, "w1", 1, 0).word is ResultCode.PAUSED
    assert store.stats(Q).paused is True
