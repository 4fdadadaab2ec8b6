"""A queue that has jobs is listed, even if the server has lost the write that first listed it."""

import pytest

from batchq.core.storage.store import EnqueueCall
from batchq.job import IdempotencyKey
from batchq.stores.redis.store import RedisStore
from tests.support.operations import Q, a_job
from tests.support.proxy import Proxy

SENDS = {
    "enqueue": lambda store: store.enqueue(Q, [a_job("b")]),
    "pipelined": lambda store: store.send_ahead(Q, [a_job("b")]).answer(),
    "forwarded": lambda store: store.enqueue_calls([EnqueueCall(Q, [a_job("b")], IdempotencyKey("file", 1))]),
    "after another call": lambda store: (store.ping(), store.enqueue(Q, [a_job("b")])),
}


@pytest.mark.parametrize("send", SENDS.values(), ids=SENDS)
def test_queue_is_listed_again_after_the_server_restarts_empty(redis_server, prefix, send):
    with Proxy(redis_server.port) as proxy:
        store = RedisStore(proxy.url, prefix=prefix)
        store.enqueue(Q, [a_job("a")])
        redis_server.client.delete(*redis_server.client.keys(f"{prefix}:*"))
        proxy.cut_all()

        send(store)

        assert store.get(Q, "b") is not None
        assert store.queues() == [Q]
        store.close()
