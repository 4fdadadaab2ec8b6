"""Links that are slow, that stop in the middle of a transfer, or whose connections die silently."""

import time
from contextlib import closing

import pytest

from batchq import StoreUnavailable
from batchq.core.storage.store import EnqueueCall, OutagePolicy
from batchq.job import IdempotencyKey, NewJob, new_id, pack_row
from batchq.stores.redis.store import RedisStore
from batchq.stores.redis.transport import connect, connection, first_try, link
from tests.support.proxy import Proxy
from tests.support.startup.sitecustomize import PATIENT_S
from tests.support.tls_proxy import TRUST_CA, tls_in_front_of


def jobs(count, size):
    return [NewJob(new_id(), pack_row("work", ["x" * size])) for _ in range(count)]


@pytest.fixture
def proxy(redis_server):
    with Proxy(redis_server.port, mbit=80) as made:
        yield made


@pytest.fixture(params=["plain", "tls"])
def url(request, proxy):
    if request.param == "plain":
        yield proxy.url
        return
    with tls_in_front_of(proxy, buffer_bytes=32 << 10) as port:
        yield f"rediss://localhost:{port}?{TRUST_CA}"


@pytest.fixture
def store(url, prefix):
    with closing(RedisStore(url, prefix=prefix)) as made:
        made.enqueue("q", jobs(1, 1))
        yield made


@pytest.fixture
def slow_clock(monkeypatch):
    """On the transport's clock, each write that has to wait for the link takes half of the timeout."""
    waits = []
    send_rest = connection.Connection._send_rest

    def send_slowly(self, rest, on_progress):
        def advance():
            waits.append(PATIENT_S / 2)
            if on_progress is not None:
                on_progress()

        return send_rest(self, rest, advance)

    monkeypatch.setattr(connection, "SLOW_S", 0)
    monkeypatch.setattr(connection.Connection, "_send_rest", send_slowly)
    for module in (connect, connection, first_try, link):
        monkeypatch.setattr(module, "monotonic", lambda: time.monotonic() + sum(waits))
    return waits


SENDS = {
    "single": (1, lambda store: store.enqueue("q", jobs(1, 900_000))),
    "bulk": (9, lambda store: store.enqueue("q", jobs(9, 100_000))),
    "forwarded": (
        2,
        lambda store: store.enqueue_calls(
            [EnqueueCall("q", jobs(1, 450_000), IdempotencyKey(name, 1)) for name in "ab"]
        ),
    ),
}


@pytest.mark.parametrize("kind", SENDS)
def test_transfer_that_advances_does_not_count_towards_the_deadline(store, proxy, slow_clock, kind):
    count, send = SENDS[kind]
    # After this reply, the call needs time for a second transfer.
    refusals = ["NOSCRIPT No matching script"]
    proxy.refuse = lambda request: refusals.pop() if refusals else None
    send(store)
    assert sum(slow_clock) > PATIENT_S
    assert (store.stats("q").counts["pending"], proxy.connections) == (1 + count, 1)


def test_master_can_renew_its_leases_during_a_transfer(store, slow_clock):
    pending = []

    def renew():
        if len(slow_clock) == 2 and not pending:
            pending.append(None)
            pending[0] = store.stats("q").counts["pending"]

    store.set_outage_policy(OutagePolicy(retry=False, before_call=renew))
    store.enqueue("q", jobs(9, 100_000))
    assert (pending, store.stats("q").counts["pending"]) == ([1], 10)


@pytest.mark.parametrize("kind", SENDS)
def test_stalled_transfer_gets_one_timeout(store, proxy, monkeypatch, kind):
    timeouts, set_timeout = [], connection.Connection.set_timeout
    monkeypatch.setattr(
        connection.Connection, "set_timeout", lambda self, s: (timeouts.append(s), set_timeout(self, s))
    )
    store._links.patience_s = 0.05
    proxy.dropping = True
    with pytest.raises(StoreUnavailable):
        SENDS[kind][1](store)
    assert max(timeouts, default=0) <= 0.05


@pytest.fixture
def slow_replies(store, monkeypatch):
    """On the transport's clock, each reply takes 0.25 s."""
    waits, read = [], link._read
    monkeypatch.setattr(link, "_read", lambda one: (waits.append(0.25), read(one))[1])
    monkeypatch.setattr(connection.Connection, "set_timeout", lambda self, seconds: None)
    now = time.monotonic()
    for module in (connect, link):
        monkeypatch.setattr(module, "monotonic", lambda: now + sum(waits))
    monkeypatch.setattr(connect, "SINGLE_ATTEMPT_S", 2.0)
    return waits


def download(store, count, size):
    command = ("EVAL", "return {1, {string.rep('x', ARGV[1])}}", 0, size)
    return store._links.run(lambda one, again: one.ask([command] * count))


def test_master_finishes_a_slow_download_and_can_renew_its_leases(store, slow_replies):
    renewals = []
    store.set_outage_policy(OutagePolicy(retry=False, before_call=lambda: renewals.append(len(slow_replies))))
    assert download(store, 32, 30_000) == [[1, [b"x" * 30_000]]] * 32
    assert renewals == list(range(32))


def test_small_replies_of_a_slow_server_keep_the_deadline(store, slow_replies):
    store.set_outage_policy(OutagePolicy(retry=False))
    with pytest.raises(StoreUnavailable):
        download(store, 32, 10)
    assert sum(slow_replies) <= 2.25


def test_connections_that_died_while_idle_fail_one_call(store, proxy, monkeypatch):
    pool = store._links._pool.get()
    links = [pool.take() for _ in range(4)]
    for one in links:
        one.ask([("PING",)])
    for one in links:
        pool.release(one)
    # The call must be sent even if this process stalls.
    now = time.monotonic()
    monkeypatch.setattr(link, "monotonic", lambda: now)
    proxy.forget_all()
    proxy.refusing = True
    store._links.patience_s = 0.05
    with pytest.raises(StoreUnavailable):
        store.enqueue("q", jobs(1, 1))
    assert not any(one.is_open for one in links)
    proxy.refusing = False
    store._links.patience_s = PATIENT_S
    store.enqueue("q", jobs(1, 1))
    assert store.stats("q").counts["pending"] == 2
