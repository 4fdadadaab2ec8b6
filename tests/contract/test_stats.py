"""The list of queues, and each queue's counts and ages."""

from batchq.core.formats.states import COUNTED, TOTALS, ResultCode, State
from batchq.core.storage.store import Store
from batchq.job import Completed, Released
from tests.support.operations import (
    DRIFT_MS,
    Q,
    a_job,
    acknowledge_one,
    put,
    put_in_state,
    register_worker,
    state_of,
    take,
)
from tests.support.stores import Backend


def test_queue_is_listed_from_its_first_enqueue_on(store: Store) -> None:
    assert store.queues() == []
    register_worker(store, queue="only-a-worker")
    store.stats("only-read")
    for queue in ("b", "a-1", "A", "b"):
        store.enqueue(queue, [a_job()])
    assert store.queues() == ["A", "a-1", "b"]
    register_worker(store, queue="A")
    acknowledge_one(store, Completed(take(store, queue="A")[0]), queue="A")
    assert store.queues() == ["A", "a-1", "b"]


def test_stats_of_an_unknown_queue_are_zero(store: Store) -> None:
    stats = store.stats("unseen")
    assert stats.paused is False
    assert stats.counts == {state.value: 0 for state in COUNTED}
    assert stats.totals == dict.fromkeys(TOTALS, 0)
    assert stats.oldest_pending_age_ms == 0


def test_counts_show_the_jobs_in_each_state(store: Store) -> None:
    register_worker(store)
    put_in_state(store, State.DEAD, "dead")
    put_in_state(store, State.COMPLETED, "completed")
    put_in_state(store, State.ACTIVE, "active")
    put(store, "p0", a_job("p5", priority=5), a_job("m5", priority=-5), a_job("d", delay_ms=60_000))
    assert store.stats(Q).counts == {"pending": 3, "delayed": 1, "active": 1, "completed": 1, "dead": 1}


def test_age_of_the_oldest_pending_job_grows(store: Store, clock: Backend) -> None:
    register_worker(store)
    put(store, "a", a_job("later", delay_ms=900_000))
    clock.advance(30_000)
    put(store, "b")
    assert 30_000 <= store.stats(Q).oldest_pending_age_ms < 35_000
    claims = take(store, want=2)
    assert store.stats(Q).oldest_pending_age_ms == 0
    assert state_of(store, "later") is State.DELAYED
    store.acknowledge(Q, "w1", [Completed(claim) for claim in claims])


def test_oldest_pending_age_counts_from_when_the_job_was_first_ready(store: Store, clock: Backend) -> None:
    register_worker(store, lease_ms=900_000)
    put(store, "a")
    clock.advance(30_000)
    [claim] = take(store)
    clock.advance(60_000)
    assert acknowledge_one(store, Released(claim)) is ResultCode.OK
    assert 90_000 <= store.stats(Q).oldest_pending_age_ms < 90_000 + DRIFT_MS
    [claim] = take(store)
    acknowledge_one(store, Completed(claim))
    put(store, a_job("b", delay_ms=10_000))
    clock.advance(30_000)
    store.promote(Q, 10)
    assert 20_000 - 10 <= store.stats(Q).oldest_pending_age_ms < 20_000 + DRIFT_MS
    store.acknowledge(Q, "w1", [Completed(one) for one in take(store)])


def test_oldest_pending_age_covers_every_priority(store: Store, clock: Backend) -> None:
    for n, priority in enumerate((-3, -2, 0, 4)):
        put(store, a_job(f"old{n}", priority=priority))
        clock.advance(50_000)
        put(store, *(a_job(f"young{n}.{level}", priority=level) for level in (-100, 3, 5, 100)))
        assert 50_000 <= store.stats(Q).oldest_pending_age_ms < 50_000 + DRIFT_MS
        store.purge(Q, State.PENDING, [job.id for job in store.jobs(Q, State.PENDING).jobs])


def test_stats_count_due_jobs_that_no_master_has_promoted(store, clock):
    store.enqueue(Q, [a_job(f"after-{delay_s}", delay_ms=delay_s * 1000) for delay_s in (600, 1200, 7200)])
    assert (store.stats(Q).due, store.stats(Q).oldest_due_age_ms) == (0, 0)
    clock.advance(1_800_000)
    stats = store.stats(Q)
    assert (stats.due, stats.counts["pending"], round(stats.oldest_due_age_ms / 600_000)) == (2, 0, 2)
    store.promote(Q)
    assert (store.stats(Q).due, store.stats(Q).oldest_due_age_ms) == (0, 0)
