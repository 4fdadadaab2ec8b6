"""A job that a worker before 0.5.0 could run has that worker's step keys on every worker."""

import pytest

from batchq.core.envelope import call_identity
from batchq.core.record import parse_row
from batchq.job import Released, new_id
from batchq.stores.redis.store import RedisStore
from tests.support.operations import LEASE_MS, Q, put, register_worker, take

OLDER = "host.boot.12.abcdefgh"


@pytest.fixture
def store(redis_server, prefix):
    store = RedisStore(redis_server.url, prefix=prefix, clock_offset=True)
    yield store
    store.close()


def test_jobs_use_their_enqueue_time_until_the_last_older_worker_is_gone(store, redis_server, prefix):
    def enqueue_at(now_ms):
        redis_server.client.set(f"{prefix}:clock-frozen", now_ms * 1000)
        put(store, new_id())

    def identities():
        store.renew(Q, ["w1"], LEASE_MS)
        claims = take(store, want=9)
        store.acknowledge(Q, "w1", [Released(claim) for claim in claims])
        return [call_identity(claim.id, parse_row(claim.row)) for claim in sorted(claims, key=lambda one: one.id)]

    # This is what an older release writes when it registers a worker.
    redis_server.client.zadd(f"{prefix}:{{{Q}}}:leases", {OLDER: 10**6})
    redis_server.client.hset(f"{prefix}:{{{Q}}}:meta", "registered", 500)
    enqueue_at(1000)
    register_worker(store)
    assert identities() == [1000]
    enqueue_at(2000)
    assert identities() == [1000, 2000]

    store.seal(Q, OLDER)
    store.reap(Q, OLDER)
    enqueue_at(3000)
    assert identities() == [1000, 2000, 3000]
    enqueue_at(4000)
    register_worker(store, "w2")
    assert identities() == [1000, 2000, 3000, ""]
