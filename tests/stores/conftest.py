"""Fixtures for tests of the Redis store and the fallback spool."""

import pytest

from batchq.stores.redis.store import RedisStore


@pytest.fixture
def store(redis_store: RedisStore) -> RedisStore:
    """In these folders, `store` is always Redis."""
    return redis_store
