"""Fixtures for tests of the Redis store and the fallback spool."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from batchq.stores.redis.store import RedisStore
from tests.support.operations import check_totals
from tests.support.servers import Server


@pytest.fixture
def store(redis_server: Server, prefix: str) -> Iterator[RedisStore]:
    """A store by a way that no test breaks; whatever the test did, the law of the totals holds at its end."""
    made = RedisStore(redis_server.url, prefix=prefix, patience_s=30)
    yield made
    check_totals(made)
    made.close()
