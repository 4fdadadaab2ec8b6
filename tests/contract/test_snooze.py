"""Snoozing jobs, which delays them without using an attempt."""

import pytest

from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.store import Store
from batchq.core.util.clock import MAX_FIRE_MS
from batchq.job import SNOOZE_MIN_MS, Snoozed
from tests.support.operations import Q, acknowledge_one, active, listed, nonzero, put, read, register_worker, take
from tests.support.stores import Backend


def test_snoozed_job_is_delayed_and_uses_no_attempt(store: Store, clock: Backend) -> None:
    register_worker(store)
    claim = active(store, "a")
    before = store.now_ms()
    assert store.acknowledge(Q, "w1", [Snoozed(claim, 30_000)]) == [ResultCode.OK]
    job = read(store, "a")
    assert (job.state, job.attempts, job.forgiven, job.attempt, job.errors) == (State.DELAYED, 1, 1, 0, ())
    assert before + 30_000 <= job.since_ms <= store.now_ms() + 30_001
    clock.advance(40_000)
    [claim] = take(store)
    assert (claim.token, claim.forgiven, claim.attempt) == (2, 1, 1)
    assert nonzero(store) == {"enqueued": 1, "snoozed": 1, "promoted": 1}


@pytest.mark.parametrize("delay_ms", [0, 1, 99, -5])
def test_snooze_is_at_least_100_ms(store: Store, delay_ms: int) -> None:
    register_worker(store)
    claim = active(store, "a")
    before = store.now_ms()
    assert acknowledge_one(store, Snoozed(claim, delay_ms)) is ResultCode.OK
    assert before + SNOOZE_MIN_MS <= read(store, "a").since_ms <= store.now_ms() + SNOOZE_MIN_MS + 1


def test_snooze_is_capped_at_the_maximum_due_time(store: Store) -> None:
    register_worker(store)
    assert acknowledge_one(store, Snoozed(active(store, "a"), 10**15)) is ResultCode.OK
    assert read(store, "a").since_ms == MAX_FIRE_MS


def test_repeated_snoozes_never_use_an_attempt(store: Store, clock: Backend) -> None:
    register_worker(store)
    claim = active(store, "a")
    for n in range(1, 21):
        assert acknowledge_one(store, Snoozed(claim, 10_000)) is ResultCode.OK
        clock.advance(20_000)
        [claim] = take(store)
        assert (claim.token, claim.attempt) == (n + 1, 1)


def test_snoozed_job_with_a_cancellation_request_is_cancelled(store: Store) -> None:
    register_worker(store)
    put(store, "a", "b")
    one, two = take(store, want=2)
    store.cancel(Q, ["a"])
    assert store.acknowledge(Q, "w1", [Snoozed(one, 10_000), Snoozed(two, 10_000)]) == [
        ResultCode.CANCELLED,
        ResultCode.OK,
    ]
    assert listed(store, State.DELAYED) == ["b"]
    assert nonzero(store) == {"enqueued": 2, "snoozed": 1, "cancelled": 1}
