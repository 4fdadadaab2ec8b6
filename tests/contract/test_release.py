"""Releasing claimed jobs to the front of the queue without using an attempt."""

import pytest

from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.store import Store
from batchq.job import Completed, Released
from tests.support.operations import (
    Q,
    a_job,
    acknowledge_one,
    active,
    an_error,
    listed,
    nonzero,
    put,
    read,
    register_worker,
    take,
    take_all,
)


def test_released_job_is_pending_and_uses_no_attempt(store: Store) -> None:
    register_worker(store)
    claim = active(store, "a")
    assert store.acknowledge(Q, "w1", [Released(claim)]) == [ResultCode.OK]
    job = read(store, "a")
    assert (job.state, job.attempts, job.forgiven, job.attempt, job.worker) == (State.PENDING, 1, 1, 0, "")
    [claim] = take(store)
    assert (claim.token, claim.forgiven, claim.attempt) == (2, 1, 1)
    assert nonzero(store) == {"enqueued": 1, "released": 1}


def test_released_jobs_go_to_the_front_in_their_order(store: Store) -> None:
    register_worker(store)
    put(store, "a", "b", "c", "d", "e")
    a, b, c = take(store, want=3)
    assert store.acknowledge(Q, "w1", [Released(a), Released(b), Released(c)]) == [ResultCode.OK] * 3
    assert listed(store, State.PENDING) == ["a", "b", "c", "d", "e"]
    assert [claim.id for claim in take(store, want=5)] == ["a", "b", "c", "d", "e"]


def test_later_release_goes_before_an_earlier_one(store: Store) -> None:
    register_worker(store)
    put(store, "a", "b", "c", "d")
    a, b, c = take(store, want=3)
    store.acknowledge(Q, "w1", [Released(c)])
    store.acknowledge(Q, "w1", [Released(a), Released(b)])
    assert listed(store, State.PENDING) == ["a", "b", "c", "d"]


def test_released_job_goes_to_the_front_of_its_own_priority(store: Store) -> None:
    register_worker(store)
    levels = {"p5": 5, "p5b": 5, "p0": 0, "p0b": 0, "m5": -5, "m5b": -5}
    put(store, *(a_job(id, priority=level) for id, level in levels.items()))
    claims = {claim.id: claim for claim in take(store, want=6)}
    store.acknowledge(Q, "w1", [Released(claims[id]) for id in ("m5b", "p0b", "p5b")])
    put(store, a_job("p5c", priority=5), a_job("p0c"), a_job("m5c", priority=-5))
    store.acknowledge(Q, "w1", [Released(claims[id]) for id in ("m5", "p0", "p5")])
    assert listed(store, State.PENDING) == ["p5", "p5b", "p5c", "p0", "p0b", "p0c", "m5", "m5b", "m5c"]
    assert [claim.id for claim in take(store, want=20)] == ["p5", "p5b", "p5c", "p0", "p0b", "p0c", "m5", "m5b", "m5c"]


@pytest.mark.gate
def test_release_larger_than_one_store_call_keeps_its_order(store: Store) -> None:
    register_worker(store)
    ids = [f"a{n}" for n in range(1150)]
    for start in range(0, 1150, 480):
        put(store, *ids[start : start + 480])
    claims = take_all(store)
    assert [claim.id for claim in claims] == ids
    assert store.acknowledge(Q, "w1", [Released(claim) for claim in claims[:1100]]) == [ResultCode.OK] * 1100
    assert listed(store, State.PENDING) == ids[:1100]
    store.acknowledge(Q, "w1", [Completed(claim) for claim in claims[1100:]])
    assert [claim.id for claim in take_all(store)] == ids[:1100]


def test_release_records_an_error_only_for_an_interrupted_run(store: Store) -> None:
    register_worker(store)
    put(store, "a", "b")
    ran, waited = take(store, want=2)
    store.acknowledge(Q, "w1", [Released(ran, an_error("interrupted by a stop")), Released(waited)])
    assert [error["error"] for error in read(store, "a").errors] == ["interrupted by a stop"]
    assert read(store, "b").errors == ()


def test_released_job_with_a_cancellation_request_is_cancelled(store: Store) -> None:
    register_worker(store)
    put(store, "a", "b", "c")
    claims = take(store, want=3)
    store.cancel(Q, ["b"])
    assert store.acknowledge(Q, "w1", [Released(claim) for claim in claims]) == [
        ResultCode.OK,
        ResultCode.CANCELLED,
        ResultCode.OK,
    ]
    assert listed(store, State.PENDING) == ["a", "c"]
    assert nonzero(store) == {"enqueued": 3, "released": 2, "cancelled": 1}


def test_paused_queue_accepts_releases(store: Store) -> None:
    register_worker(store)
    claim = active(store, "a")
    store.pause(Q)
    assert acknowledge_one(store, Released(claim)) is ResultCode.OK
    assert listed(store, State.PENDING) == ["a"]
