"""The size of the connection pool."""

from batchq.stores.redis.transport.connect import connector_for
from batchq.stores.redis.transport.pool import INITIAL_LIMIT, MAX_LINKS, LinkPool


def test_pool_grows_by_one_link_for_each_caller_that_had_to_wait():
    pool = LinkPool(connector_for("redis://unused.invalid", socket_timeout_s=1).link)
    busy = list(iter(pool.take, None))
    for waits in range(MAX_LINKS):
        assert len(busy) == min(INITIAL_LIMIT + waits, MAX_LINKS)
        # The callback runs while the caller is waiting.
        busy.append(pool.wait(lambda: pool.release(busy.pop())))
        busy.extend(iter(pool.take, None))
