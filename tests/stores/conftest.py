"""Fixtures for tests of the Redis store and the fallback spool."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from batchq.stores.redis.store import RedisStore
from tests.support.operations import check_totals
from tests.support.servers import Server


@pytest.fixture
def store(redis_server: Server, prefix: str) -> Iterator[RedisStore]:
    """A store with a direct connection. Teardown checks that its totals account for every job."""
    store = RedisStore(redis_server.url, prefix=prefix, patience_s=30)
    yield store
    check_totals(store)
    store.close()
