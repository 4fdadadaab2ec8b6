"""One job without options takes a short path in each store, which must do what the general path does."""

from unittest.mock import patch

import pytest

from batchq.core.formats.states import ResultCode, State
from batchq.errors import StoreFull
from batchq.job import IdempotencyKey
from batchq.stores.redis.store import RedisStore
from tests.support.operations import Q, a_job, check_totals, listed, put, read, snapshot, totals
from tests.support.proxy import Proxy


def test_lone_job_is_stored_like_one_of_many(store, backend):
    other = backend.open()
    put(other, a_job("a", 1), a_job("b", 2), a_job("c", 3))
    put(store, a_job("a", 1))
    general_path = (
        "batchq.stores.redis.store.RedisStore._enqueue"
        if isinstance(store, RedisStore)
        else "batchq.spool.engine.database.Transaction.queue"
    )
    with patch(general_path, side_effect=AssertionError("the general path was used")):
        put(store, a_job("b", 2))
        put(store, a_job("c", 3))
    assert listed(store, State.PENDING) == ["a", "b", "c"]
    assert [read(store, name) for name in "abc"] == [read(other, name) for name in "abc"]
    assert store.stats(Q) == other.stats(Q)


def test_lone_job_with_a_taken_id_changes_nothing(store):
    put(store, a_job("a", "first"))
    before = snapshot(store)
    assert store.enqueue(Q, [a_job("a", "second")]).codes == [ResultCode.KNOWN]
    assert snapshot(store) == before


def test_lone_job_joins_a_paused_queue(store):
    put(store, "a")
    store.pause(Q)
    put(store, "b")
    assert listed(store, State.PENDING) == ["a", "b"]


def test_full_store_refuses_a_lone_job(store, backend):
    put(store, "a")
    backend.set_full(True)
    with pytest.raises(StoreFull):
        put(store, "b")
    backend.set_full(False)
    assert listed(store, State.PENDING) == ["a"]


def test_lone_job_and_several_jobs_share_their_idempotency_keys(store):
    key = IdempotencyKey("stream", 2)
    assert store.enqueue(Q, [a_job("a")], key).codes == [ResultCode.OK]
    assert store.enqueue(Q, [a_job("b"), a_job("c")], key).codes == [ResultCode.AGAIN] * 2
    assert store.enqueue(Q, [a_job("d")], IdempotencyKey("stream", 1)).codes == [ResultCode.AGAIN]
    assert listed(store, State.PENDING) == ["a"]


@pytest.fixture
def proxy(redis_server):
    with Proxy(redis_server.port) as proxy:
        yield proxy


@pytest.fixture
def proxied(proxy, prefix):
    """A Redis store behind the proxy, which has enqueued the job `a`."""
    store = RedisStore(proxy.url, prefix=prefix)
    put(store, "a")
    yield store
    check_totals(store)
    store.close()


def test_first_try_whose_reply_is_lost_is_recognized(proxied, proxy):
    proxy.cut_before = proxy.replies + 1
    first_try = proxied.first_try(Q, a_job("b"))
    assert not first_try.succeeded()
    proxied.purge(Q, State.PENDING, ["b"])
    assert first_try.answer().codes == [ResultCode.AGAIN]
    assert listed(proxied, State.PENDING) == ["a"]


def test_first_try_that_arrives_late_changes_nothing(proxied, proxy):
    late = proxy.hold(lambda request, number: True, hang_up=True)
    first_try = proxied.first_try(Q, a_job("b"))
    assert not first_try.succeeded()
    assert first_try.answer().codes == [ResultCode.OK]
    proxied.purge(Q, State.PENDING, ["b"])
    late.release()
    assert listed(proxied, State.PENDING) == ["a"]
    assert totals(proxied)["enqueued"] == 2


def test_dropped_first_try_leaves_no_reply_for_the_next_call(proxied):
    proxied.first_try(Q, a_job("b")).drop()
    assert proxied.enqueue(Q, [a_job("a")]).codes == [ResultCode.KNOWN]
