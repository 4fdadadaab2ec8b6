"""The `max_pending` limit of a queue."""

import threading

import pytest

from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.store import Store
from batchq.errors import QueueFull
from batchq.job import IdempotencyKey
from tests.support.operations import (
    Q,
    a_job,
    listed,
    put,
    register_worker,
    snapshot,
    take,
)
from tests.support.stores import Backend


def test_full_queue_refuses_the_whole_call_and_leaves_its_key_unused(store: Store) -> None:
    put(store, "a", "b", a_job("high", priority=5))
    before = snapshot(store)
    with pytest.raises(QueueFull, match=rf"queue {Q}: 3 jobs are pending, max_pending is 4") as refused:
        store.enqueue(Q, [a_job("c"), a_job("d")], IdempotencyKey("stream", 1), max_pending=4)
    assert refused.value.mark is None
    assert snapshot(store) == before
    assert store.enqueue(Q, [a_job("c")], IdempotencyKey("stream", 1), max_pending=4).codes == [ResultCode.OK]
    with pytest.raises(QueueFull):
        store.enqueue(Q, [a_job("d")], IdempotencyKey("stream", 2), max_pending=4)


def test_resent_call_and_existing_id_need_no_room(store: Store) -> None:
    assert (
        store.enqueue(Q, [a_job("a"), a_job("b")], IdempotencyKey("stream", 1), max_pending=2).codes
        == [ResultCode.OK] * 2
    )
    assert (
        store.enqueue(Q, [a_job("a"), a_job("b")], IdempotencyKey("stream", 1), max_pending=2).codes
        == [ResultCode.AGAIN] * 2
    )
    assert store.enqueue(Q, [a_job("a")], IdempotencyKey("stream", 2), max_pending=2).codes == [ResultCode.KNOWN]


def test_delayed_and_active_jobs_do_not_count_towards_the_limit(store: Store) -> None:
    put(store, "a", "b")
    assert store.enqueue(Q, [a_job("later", delay_ms=60_000)], IdempotencyKey("x", 1), max_pending=2).codes == [
        ResultCode.OK
    ]
    with pytest.raises(QueueFull):
        store.enqueue(Q, [a_job("c")], IdempotencyKey("x", 2), max_pending=2)
    register_worker(store)
    take(store)
    assert store.enqueue(Q, [a_job("c")], IdempotencyKey("x", 2), max_pending=2).codes == [ResultCode.OK]


def test_call_larger_than_the_limit_is_accepted_by_an_empty_queue(store: Store) -> None:
    """Otherwise it could never be enqueued."""
    put(store, "a")
    jobs = [a_job(f"b{n}") for n in range(5)]
    with pytest.raises(QueueFull):
        store.enqueue(Q, jobs, IdempotencyKey("x", 1), max_pending=3)
    register_worker(store)
    take(store)
    assert store.enqueue(Q, jobs, IdempotencyKey("x", 1), max_pending=3).codes == [ResultCode.OK] * 5


def test_concurrent_producers_cannot_exceed_the_limit(backend: Backend, store: Store) -> None:
    handles = [store, backend.another(store)]
    refused = []

    def produce(handle: Store, name: str) -> None:
        for n in range(30):
            try:
                handle.enqueue(Q, [a_job(f"{name}{n}")], IdempotencyKey(name, n + 1), max_pending=25)
            except QueueFull:
                refused.append(name)

    threads = [threading.Thread(target=produce, args=(handle, f"p{n}")) for n, handle in enumerate(handles)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(listed(store, State.PENDING)) == 25
    assert len(refused) == 35
