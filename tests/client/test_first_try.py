"""`enqueue` and a lone `aenqueue` make a first try, on every kind of server. The general path handles failures."""

import asyncio
import gc
import itertools
import os
from collections import Counter

import pytest

from batchq import App, StoreFull, StoreUnavailable
from batchq.client import bridge
from batchq.core.formats.states import State
from batchq.stores.redis.transport import connection, pool, sentinel
from batchq.stores.redis.transport.first_try import RedisFirstTry
from tests.support.cluster import cluster  # noqa: F401 - a fixture
from tests.support.interrupts import Interrupted, call_interrupted
from tests.support.operations import a_job
from tests.support.proxy import Proxy
from tests.support.timeouts import HOUR_S, retry_once, set_timeout
from tests.support.tls_proxy import TRUST_CA, tls_in_front_of
from tests.support.topology import Watched


@pytest.fixture(autouse=True)
def tries(monkeypatch):
    """Counts the first tries that were `sent`, and those that the general path has `resumed`."""
    counts, send, answer = Counter(), RedisFirstTry.send, RedisFirstTry.answer
    monkeypatch.setattr(RedisFirstTry, "send", lambda *args: counts.update(["sent"]) or send(*args))
    monkeypatch.setattr(RedisFirstTry, "answer", lambda *args: counts.update(["resumed"]) or answer(*args))
    monkeypatch.setattr(bridge, "LOOP_WAIT_S", HOUR_S)
    return counts


@pytest.fixture
def open_app(prefix, spool, tries):
    """A function that opens an app and enqueues job 0, which takes the general path."""
    apps = []

    def open_app(url, **settings):
        defaults = {"fallback_ephemeral": True}
        apps.append(app := App(url, prefix=prefix, spool=str(spool), **defaults | settings))
        app.work = app.job(name="work")(lambda number: None)
        app.work.enqueue(0)
        assert not tries
        return app

    yield open_app
    for app in apps:
        app.close()


@pytest.fixture
def proxy(redis_server):
    with Proxy(redis_server.port) as proxy:
        yield proxy


@pytest.fixture(params=["enqueue", "aenqueue"])
def enqueue(request):
    if request.param == "enqueue":
        return lambda app, number: app.work.enqueue(number)
    return lambda app, number: asyncio.run(app.work.aenqueue(number))


def pending(app):
    return [job.args[0] for job in app.store.jobs("default", State.PENDING, limit=1000).jobs]


def test_healthy_server_needs_one_request(open_app, proxy, enqueue, tries):
    app = open_app(proxy.url)
    before = proxy.requests
    ref = enqueue(app, 1)
    assert (ref.created, ref.spooled, proxy.requests - before, tries) == (True, False, 1, {"sent": 1})
    assert app.store.get("default", ref.id).args == [1]


def test_first_try_over_tls(open_app, redis_server, enqueue, tries):
    with tls_in_front_of(redis_server) as port:
        app = open_app(f"rediss://localhost:{port}/0?{TRUST_CA}")
        enqueue(app, 1)
        assert tries == {"sent": 1}
        assert pending(app) == [0, 1]


@pytest.mark.usefixtures("starts_processes")
def test_first_try_goes_only_to_the_primary_that_the_sentinels_have_recently_named(
    open_app, flavour, tries, monkeypatch
):
    monkeypatch.setattr(sentinel, "POLL_INTERVAL_S", HOUR_S)
    watched = Watched(flavour)
    try:
        app = open_app(watched.url)
        connector = app.store._redis._connector
        app.work.enqueue(1)
        asyncio.run(app.work.aenqueue(2))
        assert tries == {"sent": 2}
        connector._poll_at = 0
        app.work.enqueue(3)
        assert connector._poll_at > 0
        # Another thread has learned of a failover.
        connector._primary = ("127.0.0.1", watched.replica.port)
        app.work.enqueue(4)
        assert tries == {"sent": 2}
        assert pending(app) == [0, 1, 2, 3, 4]
    finally:
        watched.stop()


def test_first_try_follows_a_slot_that_has_moved(open_app, cluster, prefix, enqueue, tries):  # noqa: F811
    app, key = open_app(cluster.url), f"{prefix}:{{default}}:rows"
    enqueue(app, 1)
    assert tries == {"sent": 1}
    cluster.move(key, next(node for node in cluster.nodes if node is not cluster.owner(key)))
    assert not enqueue(app, 2).spooled
    enqueue(app, 3)
    assert tries == {"sent": 3, "resumed": 1}
    assert pending(app) == [0, 1, 2, 3]


def test_reply_in_pieces_is_read_whole(open_app, proxy, enqueue, tries, monkeypatch):
    app = open_app(proxy.url)
    monkeypatch.setattr(connection, "_RECEIVE_BYTES", 3)
    assert enqueue(app, 1).created
    assert (tries["resumed"], proxy.connections, pending(app)) == (1, 1, [0, 1])


def test_missing_script_is_loaded(open_app, proxy, enqueue, tries):
    app, errors = open_app(proxy.url), iter(["NOSCRIPT No matching script."])
    proxy.refuse = lambda request: next(errors, None)
    assert not enqueue(app, 1).spooled
    assert (tries["resumed"], proxy.connections, pending(app)) == (1, 1, [0, 1])


def test_full_server_refuses_the_job_and_keeps_its_connection(open_app, proxy, enqueue, tries):
    app = open_app(proxy.url, fallback=False)
    proxy.refuse = lambda request: "OOM command not allowed when used memory > 'maxmemory'."
    with pytest.raises(StoreFull):
        enqueue(app, 1)
    proxy.refuse = None
    assert (tries["resumed"], pending(app), proxy.connections) == (1, [0], 1)


def test_restarted_server_gets_the_job_and_the_name_of_its_queue(open_app, proxy, redis_server, prefix, enqueue, tries):
    app = open_app(proxy.url)
    redis_server.client.delete(f"{prefix}:queues")
    proxy.cut_all()
    assert not enqueue(app, 1).spooled
    assert (tries["resumed"], pending(app)) == (1, [0, 1])
    assert redis_server.client.smembers(f"{prefix}:queues") == {b"default"}


def test_job_whose_reply_is_lost_is_spooled_with_its_key(open_app, proxy, enqueue, tries, monkeypatch):
    monkeypatch.setattr("batchq.stores.fallback.producer._FORWARD_PAUSE_S", 0)
    app = open_app(proxy.url)
    retry_once(monkeypatch)
    monkeypatch.setattr("batchq.stores.redis.transport.connect.PROBE_EVERY_S", 0)
    proxy.refusing, proxy.cut_before = True, proxy.replies + 1
    ref = enqueue(app, 1)
    assert ref.spooled
    assert tries["resumed"] == 1
    proxy.refusing = False
    app.store.purge("default", State.PENDING, [ref.id])
    # This call forwards the spooled one, so it must not end at its first try.
    enqueue(app, 2)
    assert not os.listdir(os.path.join(app.settings.spool, "inbox", "new"))
    assert pending(app) == [0, 2]


def test_silent_server_fails_the_call_with_its_key(open_app, proxy, enqueue, tries, monkeypatch):
    app = open_app(proxy.url, fallback=False)
    monkeypatch.setattr(bridge, "LOOP_WAIT_S", 0.01)
    set_timeout(app, 0.1)
    proxy.silent = True
    with pytest.raises(StoreUnavailable, match="no answer in time") as failure:
        enqueue(app, 1)
    assert failure.value.maybe
    assert failure.value.mark.call == 2
    assert (tries["resumed"], proxy.connections) == (1, 1)


@pytest.mark.parametrize("settings", [{"max_pending": 10}, {"enqueue_confirm": "aof"}], ids=str)
def test_limits_and_confirmations_take_the_general_path(open_app, proxy, enqueue, tries, settings, monkeypatch):
    for name in ("check_support", "wait"):
        monkeypatch.setattr(f"batchq.stores.redis.durability.Confirmation.{name}", lambda *args, **options: None)
    app = open_app(proxy.url, **settings)
    enqueue(app, 1)
    assert (tries, pending(app)) == ({}, [0, 1])


def test_concurrent_calls_stay_behind_a_first_try_that_fails(open_app, proxy, tries):
    app = open_app(proxy.url)
    late = proxy.hold(lambda request, number: True, hang_up=True)

    async def main():
        await asyncio.gather(*map(app.work.aenqueue, range(1, 50)))

    asyncio.run(main())
    late.release()
    assert tries["resumed"] == 1
    assert pending(app) == list(range(50))


def test_cancelled_call_does_not_disturb_later_ones(open_app, proxy, tries):
    app = open_app(proxy.url)
    held = proxy.hold(lambda request, number: True)

    async def abandon():
        call = asyncio.create_task(app.work.aenqueue(1))
        await asyncio.sleep(0)
        assert tries == {"sent": 1}
        assert not call.done()

    asyncio.run(abandon())
    held.release()
    assert asyncio.run(app.work.aenqueue(2)).created
    assert pending(app) == [0, 1, 2]


def test_waiting_loop_does_not_use_up_the_connections(open_app, proxy, monkeypatch):
    monkeypatch.setattr(pool, "INITIAL_LIMIT", 1)
    app = open_app(proxy.url)

    async def main():
        call = asyncio.create_task(app.work.aenqueue(1))
        await asyncio.sleep(0)
        app.work.enqueue(2)
        await call

    asyncio.run(main())
    assert sorted(pending(app)) == [0, 1, 2]


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_child_uses_its_own_connection_and_keys(open_app, proxy):
    app = open_app(proxy.url)
    app.work.enqueue(1)
    if (pid := os.fork()) == 0:
        try:
            app.work.enqueue(2)
            app.work.enqueue(3)
        finally:
            os._exit(0)
    os.waitpid(pid, 0)
    app.work.enqueue(4)
    assert (pending(app), proxy.connections) == ([0, 1, 2, 3, 4], 2)


@pytest.mark.gate
@pytest.mark.parametrize("receive_bytes", [256, 3], ids=["success", "resumed"])
def test_exception_at_any_line_leaves_no_unread_reply(open_app, redis_server, monkeypatch, receive_bytes):
    app = open_app(redis_server.url)
    monkeypatch.setattr(connection, "_RECEIVE_BYTES", receive_bytes)
    job_id = app.work.enqueue(1).id
    # Python ignores exceptions in the callbacks of the garbage collector.
    gc.disable()
    try:
        for line in itertools.count(1):
            # The id generator has a lock. Unlike a signal, a trace function can raise just before `with` releases it.
            job = a_job()
            try:
                call_interrupted(line, app.producer.send_one, "default", job)
                break
            except Interrupted:
                pass
            # With redis-py 5.0, a reference cycle can keep an abandoned link in the pool's count.
            gc.collect(0)
            assert app.store.get("default", job_id).args == [1]
    finally:
        gc.enable()
    assert line > 50
