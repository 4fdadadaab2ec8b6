"""Promoting delayed jobs to pending when they are due."""

import pytest

from batchq.core.formats.states import State
from batchq.core.storage.store import RetentionPeriods, Store
from batchq.job import Completed, Promoted
from tests.support.operations import (
    DRIFT_MS,
    Q,
    a_job,
    acknowledge_one,
    active,
    listed,
    put,
    put_in_state,
    register_worker,
    retried,
    take,
    totals,
)
from tests.support.stores import Backend


def test_due_jobs_are_promoted_in_order_of_due_time(store: Store, clock: Backend) -> None:
    put(store, a_job("c", delay_ms=30_000), a_job("a", delay_ms=10_000), a_job("b", delay_ms=20_000))
    put(store, a_job("later", delay_ms=500_000), "ready")
    clock.advance(60_000)
    assert store.promote(Q).moved == 3
    assert listed(store, State.PENDING) == ["ready", "a", "b", "c"]
    assert listed(store, State.DELAYED) == ["later"]
    assert totals(store)["promoted"] == 3


def test_nothing_is_promoted_early(store: Store, clock: Backend) -> None:
    put(store, a_job("a", delay_ms=30_000))
    for _ in range(2):
        clock.advance(10_000)
        assert store.promote(Q).moved == 0
    clock.advance(20_000)
    assert store.promote(Q).moved == 1


def test_promote_returns_the_time_until_the_next_due_job(store: Store, clock: Backend) -> None:
    assert store.promote(Q) == Promoted(0, None)
    put(store, a_job("a", delay_ms=30_000), a_job("b", delay_ms=90_000))
    next_in_ms = store.promote(Q).next_in_ms
    assert next_in_ms is not None
    assert 30_000 - DRIFT_MS < next_in_ms <= 30_001
    clock.advance(60_000)
    moved, next_in_ms, *_ = store.promote(Q)
    assert moved == 1
    assert next_in_ms is not None
    assert 30_000 - DRIFT_MS < next_in_ms <= 30_001
    clock.advance(60_000)
    assert store.promote(Q) == Promoted(1, None)


def test_limit_promotes_the_earliest_jobs_and_reports_that_more_are_due(store: Store, clock: Backend) -> None:
    now = store.now_ms()
    put(store, *(a_job(f"a{n}", fire_ms=now + 10_000 + n) for n in range(25)))
    clock.advance(60_000)
    for moved in (10, 10, 5):
        reply = store.promote(Q, 10)
        assert reply.moved == moved
        assert reply.next_in_ms is None or reply.next_in_ms <= 0
    assert listed(store, State.PENDING) == [f"a{n}" for n in range(25)]


def test_promoted_jobs_go_to_the_tail_of_their_priority(store: Store, clock: Backend) -> None:
    now = store.now_ms()
    levels = [0, 5, -5, 5, 0, -5, 0, 5]
    put(store, *(a_job(f"d{n}", priority=p, fire_ms=now + 10_000 + n) for n, p in enumerate(levels)))
    put(store, a_job("r5", priority=5), a_job("r0"), a_job("m5", priority=-5))
    clock.advance(60_000)
    while store.promote(Q, 3).moved:
        pass
    assert listed(store, State.PENDING) == ["r5", "d1", "d3", "d7", "r0", "d0", "d4", "d6", "m5", "d2", "d5"]


@pytest.mark.gate
def test_default_limit_is_a_thousand(store: Store, clock: Backend) -> None:
    ids = [f"a{n}" for n in range(1300)]
    for start in range(0, 1300, 480):
        put(store, *(a_job(id, delay_ms=10_000) for id in ids[start : start + 480]))
    clock.advance(20_000)
    assert [store.promote(Q).moved for _ in range(3)] == [1000, 300, 0]
    assert listed(store, State.PENDING) == ids


def test_paused_queue_is_promoted(store: Store, clock: Backend) -> None:
    put(store, a_job("a", delay_ms=10_000))
    store.pause(Q)
    clock.advance(20_000)
    assert store.promote(Q).moved == 1


def test_retries_and_delayed_jobs_are_promoted_in_one_order(store: Store, clock: Backend) -> None:
    register_worker(store)
    settled = [active(store, id) for id in ("r1", "r2")]
    store.acknowledge(Q, "w1", [retried(settled[0], 10_000)])
    put(store, a_job("s1", delay_ms=20_000))
    store.acknowledge(Q, "w1", [retried(settled[1], 30_000)])
    clock.advance(60_000)
    assert store.promote(Q).moved == 3
    assert listed(store, State.PENDING) == ["r1", "s1", "r2"]


def test_promote_forgets_custom_ids_after_the_remember_period(backend: Backend) -> None:
    store = backend.open(RetentionPeriods(remember_ms=60_000))
    register_worker(store)
    put_in_state(store, State.PENDING, "a", given=True)
    assert store.purge(Q, State.PENDING, ["a"]) == 1
    backend.advance(120_000)
    store.promote(Q)
    put(store, a_job("a", given=True))


def test_promote_affects_only_its_queue(store: Store, clock: Backend) -> None:
    put(store, a_job("a", delay_ms=10_000), queue="mail")
    put(store, a_job("a", delay_ms=10_000), queue="images")
    clock.advance(20_000)
    assert store.promote("mail").moved == 1
    assert listed(store, State.DELAYED, queue="images") == ["a"]


def test_claim_promotes_due_jobs_and_acknowledge_does_not(store, clock):
    register_worker(store)
    claim = active(store, "a")
    put(store, a_job("b", delay_ms=10))
    clock.advance(10)
    acknowledge_one(store, Completed(claim))
    assert listed(store, State.DELAYED) == ["b"]
    assert [claim.id for claim in take(store)] == ["b"]
