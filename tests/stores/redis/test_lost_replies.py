"""Store operations take effect once when any reply is lost or any request arrives late."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from batchq.stores.redis.store import RedisStore
from tests.support.drive import check, drive
from tests.support.proxy import Proxy
from tests.support.servers import Server
from tests.support.timeouts import HOUR_S

#: Short enough to give up on a held request, and long enough for a busy machine.
TIMEOUT_S = 0.3


def _run(
    server: Server,
    prefix: str,
    fault: Callable[[Proxy], Callable[[], object]],
    description: str,
    timeout_s: float = TIMEOUT_S,
) -> Proxy:
    """Run every store operation through a faulty proxy, then check the store directly."""
    with Proxy(server.port) as proxy:
        end = fault(proxy)
        store = RedisStore(proxy.url, prefix=prefix, socket_timeout_s=timeout_s, patience_s=None)
        try:
            drive(store)
        finally:
            store.close()
        end()
    direct = RedisStore(server.url, prefix=prefix)
    try:
        check(direct, description)
    finally:
        direct.close()
    return proxy


def _run_each(
    server: Server, prefix: str, kind: str, numbers: range, fault: Callable[[Proxy, int], Callable[[], object]]
) -> int:
    """Run the operations concurrently, once for each number, and return the number of runs."""

    def run_number(n: int) -> Proxy:
        return _run(server, f"{prefix}-{kind}-{n}", lambda proxy: fault(proxy, n), f"{kind} {n}")

    with ThreadPoolExecutor(12) as threads:
        proxies = list(threads.map(run_number, numbers))
    return len(proxies)


@pytest.fixture
def reply_count(redis_server: Server, prefix: str) -> int:
    """The number of replies in a run without faults, once the scripts are loaded."""
    proxy = _run(redis_server, prefix, lambda proxy: lambda: None, "no fault", HOUR_S)
    proxy = _run(redis_server, f"{prefix}-again", lambda proxy: lambda: None, "no fault", HOUR_S)
    assert proxy.replies == proxy.requests > 30
    return proxy.replies


@pytest.mark.gate
@pytest.mark.parametrize("side", ["cut_before", "cut_after"])
def test_disconnect_around_any_reply_loses_and_duplicates_no_job(
    redis_server: Server, prefix: str, reply_count: int, side: str
) -> None:
    def fault(proxy: Proxy, n: int) -> Callable[[], object]:
        setattr(proxy, side, n)
        return lambda: None

    assert _run_each(redis_server, prefix, side, range(1, reply_count + 1), fault) == reply_count


@pytest.mark.slow_variants("soon|last")
@pytest.mark.parametrize("after", [1, 4, None], ids=["soon", "later", "last"])
@pytest.mark.process
def test_request_that_arrives_after_its_retry_loses_and_duplicates_no_job(
    redis_server: Server, prefix: str, reply_count: int, after: int | None
) -> None:
    def fault(proxy: Proxy, n: int) -> Callable[[], object]:
        return proxy.hold(lambda frame, number: number == n, after).release

    _run_each(redis_server, prefix, f"late-{after}", range(1, reply_count + 1), fault)
