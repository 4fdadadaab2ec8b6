"""Completing jobs and keeping their results."""

from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.store import Store
from batchq.job import Completed, Released
from tests.support.operations import (
    DRIFT_MS,
    Q,
    acknowledge_one,
    active,
    expire,
    listed,
    nonzero,
    put,
    read,
    register_worker,
    state_of,
    take,
    totals,
)
from tests.support.stores import Backend


def test_completed_job_is_deleted_and_counted(store: Store) -> None:
    register_worker(store)
    claim = active(store, "a")
    assert store.acknowledge(Q, "w1", [Completed(claim)]) == [ResultCode.OK]
    assert store.get(Q, "a") is None
    assert nonzero(store) == {"enqueued": 1, "completed": 1}
    assert not any(store.stats(Q).counts.values())


def test_acknowledge_without_outcomes_returns_no_codes(store: Store) -> None:
    register_worker(store)
    assert store.acknowledge(Q, "w1", []) == []


def test_kept_result_can_be_read_until_its_retention_is_over(store: Store, clock: Backend) -> None:
    register_worker(store)
    claim = active(store, "a", given=False)
    result = '{"n":[1.5,null,"ü"],"big":18446744073709551615}'.encode()
    before = store.now_ms()
    assert store.acknowledge(Q, "w1", [Completed(claim, result, 600_000)]) == [ResultCode.OK]
    job = read(store, "a")
    assert (job.state, job.attempts) == (State.COMPLETED, 1)
    assert job.result == {"n": [1.5, None, "ü"], "big": 18446744073709551615}
    assert before + 600_000 <= job.since_ms <= before + 600_000 + DRIFT_MS
    clock.advance(590_000)
    expire(store)
    assert read(store, "a").result is not None
    clock.advance(20_000)
    expire(store)
    assert store.get(Q, "a") is None
    assert store.stats(Q).counts["completed"] == 0
    assert nonzero(store) == {"enqueued": 1, "completed": 1}


def test_kept_job_without_a_result_has_result_none(store: Store) -> None:
    register_worker(store)
    assert acknowledge_one(store, Completed(active(store, "a"), b"", 600_000)) is ResultCode.OK
    assert read(store, "a").result is None
    assert acknowledge_one(store, Completed(active(store, "b"), b"null", 600_000)) is ResultCode.OK
    assert read(store, "b").result is None


def test_completed_jobs_are_listed_and_deleted_in_order_of_expiry(store: Store, clock: Backend) -> None:
    register_worker(store)
    put(store, "a", "b", "c", "d")
    a, b, c, d = take(store, want=4)
    keeps = {a: 900_000, b: 300_000, c: 600_000, d: 0}
    assert (
        store.acknowledge(Q, "w1", [Completed(claim, b"1", keep) for claim, keep in keeps.items()])
        == [ResultCode.OK] * 4
    )
    assert listed(store, State.COMPLETED) == ["b", "c", "a"]
    for left in (["c", "a"], ["a"], []):
        clock.advance(310_000)
        expire(store)
        assert listed(store, State.COMPLETED) == left


def test_completion_succeeds_and_clears_a_cancellation_request(store: Store) -> None:
    register_worker(store)
    one, two = active(store, "a"), active(store, "b")
    assert store.cancel(Q, ["a", "b"]) == [ResultCode.MARKED, ResultCode.MARKED]
    assert acknowledge_one(store, Completed(one)) is ResultCode.OK
    assert acknowledge_one(store, Completed(two, b"1", 600_000)) is ResultCode.OK
    assert read(store, "b").cancel is False
    assert store.requeue(Q, ["b"]).codes == [ResultCode.OK]
    [claim] = take(store)
    assert acknowledge_one(store, Released(claim)) is ResultCode.OK
    assert state_of(store, "b") is State.PENDING
    assert totals(store)["cancelled"] == 0
