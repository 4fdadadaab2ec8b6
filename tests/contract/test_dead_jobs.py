"""Jobs that fail permanently and become dead without a retry."""

import pytest

from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.store import Store
from batchq.job import Buried
from tests.support.operations import (
    DAY_MS,
    Q,
    acknowledge_one,
    active,
    an_error,
    listed,
    nonzero,
    put,
    read,
    register_worker,
    retried,
    take,
)
from tests.support.stores import Backend


@pytest.mark.parametrize("reason", ["buried", "no_handler", "a-custom.reason_with:signs"])
def test_permanent_failure_makes_the_job_dead_at_once_with_its_reason(store: Store, reason: str) -> None:
    register_worker(store)
    claim = active(store, "a")
    before = store.now_ms()
    assert store.acknowledge(Q, "w1", [Buried(claim, reason, an_error("permanent error"))]) == [ResultCode.OK]
    job = read(store, "a")
    assert (job.state, job.reason, job.attempts, job.worker) == (State.DEAD, reason, 1, "")
    assert [error["error"] for error in job.errors] == ["permanent error"]
    assert before <= job.since_ms <= store.now_ms()
    shown = job.as_dict()
    assert (shown["error"], shown["reason"], shown["died_ms"]) == ("permanent error", reason, job.since_ms)
    assert nonzero(store) == {"enqueued": 1, "dead": 1}


def test_final_error_is_listed_before_earlier_ones(store: Store, clock: Backend) -> None:
    register_worker(store)
    acknowledge_one(store, retried(active(store, "a"), error=an_error("first")))
    clock.advance(20_000)
    [claim] = take(store)
    assert acknowledge_one(store, Buried(claim, "buried", an_error("second"))) is ResultCode.OK
    assert [error["error"] for error in read(store, "a").errors] == ["second", "first"]


def test_dead_jobs_are_listed_by_time_of_death(store: Store, clock: Backend) -> None:
    register_worker(store)
    put(store, "c", "a", "b")
    for claim in take(store, want=3):
        assert acknowledge_one(store, Buried(claim, "buried", an_error())) is ResultCode.OK
        clock.advance(10_000)
    assert listed(store, State.DEAD) == ["c", "a", "b"]


def test_promote_neither_runs_nor_deletes_dead_jobs(store: Store, clock: Backend) -> None:
    register_worker(store)
    acknowledge_one(store, Buried(active(store, "a"), "buried", an_error()))
    clock.advance(60 * DAY_MS)
    store.promote(Q)
    assert take(store, want=5) == []
    assert listed(store, State.DEAD) == ["a"]


def test_permanent_failure_cancels_a_job_with_a_cancellation_request(store: Store) -> None:
    register_worker(store)
    claim = active(store, "a")
    store.cancel(Q, ["a"])
    assert acknowledge_one(store, Buried(claim, "buried", an_error())) is ResultCode.CANCELLED
    assert store.get(Q, "a") is None
    assert nonzero(store) == {"enqueued": 1, "cancelled": 1}
