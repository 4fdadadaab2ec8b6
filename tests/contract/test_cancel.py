"""Cancelling waiting jobs, and requesting the cancellation of active ones."""

import pytest

from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.store import Store
from batchq.job import Completed
from tests.support.operations import (
    OUTCOMES,
    Q,
    a_job,
    acknowledge_one,
    active,
    listed,
    nonzero,
    put,
    put_in_state,
    read,
    register_worker,
    snapshot,
    take,
    totals,
)
from tests.support.stores import Backend


@pytest.mark.parametrize("state", [State.PENDING, State.DELAYED])
@pytest.mark.parametrize("priority", [0, 7])
def test_cancelled_waiting_job_is_deleted_and_counted(
    store: Store, clock: Backend, state: State, priority: int
) -> None:
    delay = 60_000 if state is State.DELAYED else 0
    put(store, *(a_job(id, priority=priority, delay_ms=delay) for id in ("a", "b", "c")))
    assert store.cancel(Q, ["b"]) == [ResultCode.CANCELLED]
    assert store.get(Q, "b") is None
    assert listed(store, state) == ["a", "c"]
    clock.advance(120_000)
    register_worker(store)
    assert [claim.id for claim in take(store, want=5)] == ["a", "c"]
    assert totals(store)["cancelled"] == 1


def test_cancelling_an_active_job_only_records_a_request(store: Store) -> None:
    register_worker(store)
    claim = active(store, "a")
    assert store.cancel(Q, ["a"]) == [ResultCode.MARKED]
    assert store.cancel(Q, ["a"]) == [ResultCode.MARKED]
    job = read(store, "a")
    assert (job.state, job.cancel, job.worker) == (State.ACTIVE, True, "w1")
    assert nonzero(store) == {"enqueued": 1}
    assert acknowledge_one(store, Completed(claim)) is ResultCode.OK


@pytest.mark.parametrize("outcome_name", [outcome_name for outcome_name in OUTCOMES if outcome_name != "complete"])
def test_every_outcome_except_completion_honours_a_cancellation_request(store: Store, outcome_name: str) -> None:
    register_worker(store)
    claim = active(store, "a")
    store.cancel(Q, ["a"])
    assert acknowledge_one(store, OUTCOMES[outcome_name](claim)) is ResultCode.CANCELLED
    assert store.get(Q, "a") is None
    assert not any(store.stats(Q).counts.values())
    assert nonzero(store) == {"enqueued": 1, "cancelled": 1}
    assert acknowledge_one(store, OUTCOMES[outcome_name](claim)) is ResultCode.STALE


def test_cancellation_request_does_not_apply_to_a_later_job_with_the_same_id(store: Store) -> None:
    register_worker(store)
    claim = active(store, "a")
    store.cancel(Q, ["a"])
    acknowledge_one(store, OUTCOMES["release"](claim))
    claim = active(store, "a")
    assert read(store, "a").cancel is False
    assert acknowledge_one(store, OUTCOMES["release"](claim)) is ResultCode.OK


@pytest.mark.parametrize("state", [State.DEAD, State.COMPLETED])
def test_finished_job_cannot_be_cancelled(store: Store, state: State) -> None:
    register_worker(store)
    put_in_state(store, state)
    before = snapshot(store)
    assert store.cancel(Q, ["a"]) == [ResultCode.FINISHED]
    assert snapshot(store) == before


def test_job_that_is_not_in_the_queue_is_unknown(store: Store) -> None:
    put(store, "a", queue="images")
    assert store.cancel(Q, ["a", "b"]) == [ResultCode.UNKNOWN, ResultCode.UNKNOWN]
    assert listed(store, State.PENDING, queue="images") == ["a"]


def test_result_codes_follow_the_order_of_the_ids(store: Store) -> None:
    register_worker(store)
    put_in_state(store, State.DEAD, "dead")
    put_in_state(store, State.COMPLETED, "completed")
    put_in_state(store, State.ACTIVE, "active")
    put(store, "pending", a_job("delayed", delay_ms=60_000))
    codes = store.cancel(Q, ["delayed", "active", "nobody", "pending", "dead", "completed", "pending"])
    cancelled = ResultCode.CANCELLED
    assert codes == [
        cancelled,
        ResultCode.MARKED,
        ResultCode.UNKNOWN,
        cancelled,
        ResultCode.FINISHED,
        ResultCode.FINISHED,
        ResultCode.UNKNOWN,
    ]
    assert totals(store)["cancelled"] == 2


def test_cancel_accepts_more_ids_than_fit_one_store_call(store: Store) -> None:
    ids = [f"a{n}" for n in range(1100)]
    store.enqueue(Q, [a_job(id) for id in ids])
    assert store.cancel(Q, ids) == [ResultCode.CANCELLED] * 1100
    assert totals(store)["cancelled"] == 1100


def test_cancel_without_ids_returns_no_codes(store: Store) -> None:
    assert store.cancel(Q, []) == []
