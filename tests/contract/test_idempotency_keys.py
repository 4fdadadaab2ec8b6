"""Idempotency keys, which make it safe to resend an enqueue."""

from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.store import RetentionPeriods, Store
from batchq.job import Completed, IdempotencyKey
from tests.support.operations import Q, a_job, acknowledge_one, listed, put, register_worker, snapshot, state_of, take
from tests.support.stores import Backend
from tests.support.waiting import until


def test_resent_call_writes_nothing(store: Store) -> None:
    assert store.enqueue(Q, [a_job("a"), a_job("b")], IdempotencyKey("stream", 1)).codes == [
        ResultCode.OK,
        ResultCode.OK,
    ]
    before = snapshot(store)
    assert store.enqueue(Q, [a_job("a"), a_job("c")], IdempotencyKey("stream", 1)).codes == [
        ResultCode.AGAIN,
        ResultCode.AGAIN,
    ]
    assert snapshot(store) == before


def test_late_copy_of_an_older_call_writes_nothing(store: Store) -> None:
    for call in (1, 2, 5):
        assert store.enqueue(Q, [a_job(f"a{call}")], IdempotencyKey("stream", call)).codes == [ResultCode.OK]
    for call in (1, 2, 3, 4, 5):
        assert store.enqueue(Q, [a_job(f"late{call}")], IdempotencyKey("stream", call)).codes == [ResultCode.AGAIN]
    assert store.enqueue(Q, [a_job("a6")], IdempotencyKey("stream", 6)).codes == [ResultCode.OK]
    assert listed(store, State.PENDING) == ["a1", "a2", "a5", "a6"]


def test_keys_are_separate_for_each_stream_and_queue(store: Store) -> None:
    assert store.enqueue(Q, [a_job("a")], IdempotencyKey("stream", 7)).codes == [ResultCode.OK]
    assert store.enqueue(Q, [a_job("b")], IdempotencyKey("other", 1)).codes == [ResultCode.OK]
    assert store.enqueue("images", [a_job("a")], IdempotencyKey("stream", 7)).codes == [ResultCode.OK]
    assert store.enqueue(Q, [a_job("a")], IdempotencyKey("other", 2)).codes == [ResultCode.KNOWN]


def test_key_is_recorded_even_if_every_id_already_existed(store: Store) -> None:
    put(store, "a")
    assert store.enqueue(Q, [a_job("a")], IdempotencyKey("stream", 1)).codes == [ResultCode.KNOWN]
    assert store.enqueue(Q, [a_job("a")], IdempotencyKey("stream", 1)).codes == [ResultCode.AGAIN]


def test_call_resent_after_its_job_completed_does_not_run_it_again(store: Store) -> None:
    register_worker(store)
    assert store.enqueue(Q, [a_job("a")], IdempotencyKey("stream", 1)).codes == [ResultCode.OK]
    [claim] = take(store)
    assert acknowledge_one(store, Completed(claim)) is ResultCode.OK
    assert store.enqueue(Q, [a_job("a")], IdempotencyKey("stream", 1)).codes == [ResultCode.AGAIN]
    assert state_of(store, "a") is None


def test_key_expires_after_its_ttl(backend: Backend) -> None:
    store = backend.open(RetentionPeriods(idempotency_ttl_ms=50))
    assert store.enqueue(Q, [a_job("a")], IdempotencyKey("stream", 1)).codes == [ResultCode.OK]
    backend.advance(60_000)
    until(
        lambda: store.enqueue(Q, [a_job("b")], IdempotencyKey("stream", 1)).codes != [ResultCode.AGAIN],
        "the idempotency key expires",
    )
    assert listed(store, State.PENDING) == ["a", "b"]


def test_keys_of_a_set_apply_once_each_in_any_order(store: Store) -> None:
    for attempt in ("first", "again"):
        for number in (2, 0, 1):
            store.enqueue(Q, [a_job(f"{attempt}{number}")], IdempotencyKey.in_set("a1b2", number))
    assert listed(store, State.PENDING) == ["first2", "first0", "first1"]
