"""cancel: ends a waiting job; marks an active one."""

from __future__ import annotations

import pytest

from batchq.core.states import ResultCode, State
from batchq.core.store import Store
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
def test_waiting_job_is_gone_but_for_its_count(store: Store, clock: Backend, state: State, priority: int) -> None:
    """It leaves no row, is never claimed, and its neighbours keep their order."""
    delay = 60_000 if state is State.DELAYED else 0
    put(store, *(a_job(id, priority=priority, delay_ms=delay) for id in ("a", "b", "c")))
    assert store.cancel(Q, ["b"]) == [ResultCode.CANCELLED]
    assert store.get(Q, "b") is None
    assert listed(store, state) == ["a", "c"]
    clock.advance(120_000)
    register_worker(store)
    assert [claim.id for claim in take(store, want=5)] == ["a", "c"]
    assert totals(store)["cancelled"] == 1


def test_active_job_is_marked_and_goes_on(store: Store) -> None:
    """Its worker is not robbed of it: the mark can be read and waits for the end of the attempt."""
    register_worker(store)
    claim = active(store, "a")
    assert store.cancel(Q, ["a"]) == [ResultCode.MARKED]
    assert store.cancel(Q, ["a"]) == [ResultCode.MARKED]
    job = read(store, "a")
    assert (job.state, job.cancel, job.worker) == (State.ACTIVE, True, "w1")
    assert nonzero(store) == {"enqueued": 1}
    assert acknowledge_one(store, Completed(claim)) is ResultCode.OK


@pytest.mark.parametrize("verb", [verb for verb in OUTCOMES if verb != "complete"])
def test_every_move_out_of_active_but_complete_ends_marked_jobs(store: Store, verb: str) -> None:
    """Whatever its attempt came to: not retried, not buried, not given back."""
    register_worker(store)
    claim = active(store, "a")
    store.cancel(Q, ["a"])
    assert acknowledge_one(store, OUTCOMES[verb](claim)) is ResultCode.CANCELLED
    assert store.get(Q, "a") is None
    assert not any(store.stats(Q).counts.values())
    assert nonzero(store) == {"enqueued": 1, "cancelled": 1}
    assert acknowledge_one(store, OUTCOMES[verb](claim)) is ResultCode.STALE


def test_mark_is_of_one_life(store: Store) -> None:
    """The next job of that id is not marked."""
    register_worker(store)
    claim = active(store, "a")
    store.cancel(Q, ["a"])
    acknowledge_one(store, OUTCOMES["release"](claim))
    claim = active(store, "a")
    assert read(store, "a").cancel is False
    assert acknowledge_one(store, OUTCOMES["release"](claim)) is ResultCode.OK


@pytest.mark.parametrize("state", [State.DEAD, State.COMPLETED])
def test_finished_job_can_t_be_cancelled(store: Store, state: State) -> None:
    """It ended already; nothing is changed."""
    register_worker(store)
    put_in_state(store, state)
    before = snapshot(store)
    assert store.cancel(Q, ["a"]) == [ResultCode.FINISHED]
    assert snapshot(store) == before


def test_job_that_never_was_is_unknown(store: Store) -> None:
    """On this queue: another queue's job of that id is another's."""
    put(store, "a", queue="images")
    assert store.cancel(Q, ["a", "b"]) == [ResultCode.UNKNOWN, ResultCode.UNKNOWN]
    assert listed(store, State.PENDING, queue="images") == ["a"]


def test_words_of_a_batch_come_in_its_order(store: Store) -> None:
    """All states in one call, one id twice."""
    register_worker(store)
    put_in_state(store, State.DEAD, "dead")
    put_in_state(store, State.COMPLETED, "completed")
    put_in_state(store, State.ACTIVE, "active")
    put(store, "pending", a_job("delayed", delay_ms=60_000))
    words = store.cancel(Q, ["delayed", "active", "nobody", "pending", "dead", "completed", "pending"])
    cancelled = ResultCode.CANCELLED
    assert words == [
        cancelled,
        ResultCode.MARKED,
        ResultCode.UNKNOWN,
        cancelled,
        ResultCode.FINISHED,
        ResultCode.FINISHED,
        ResultCode.UNKNOWN,
    ]
    assert totals(store)["cancelled"] == 2


def test_more_ids_than_one_step_carries(store: Store) -> None:
    """A caller may name any number."""
    ids = [f"a{n}" for n in range(1100)]
    store.enqueue(Q, [a_job(id) for id in ids])
    assert store.cancel(Q, ids) == [ResultCode.CANCELLED] * 1100
    assert totals(store)["cancelled"] == 1100


def test_cancel_of_nothing(store: Store) -> None:
    """No ids, no words."""
    assert store.cancel(Q, []) == []
