"""Delayed duplicates of overrides and of requests to be quiet, and the cost of many overrides."""

import pytest

from batchq.core.storage.gates import LimiterSpec
from batchq.core.storage.overrides import Override
from batchq.job import Completed
from batchq.stores.redis.store import RedisStore
from tests.contract.admissions import acknowledge, claim_and_admit
from tests.support.operations import Q, put, register_worker
from tests.support.proxy import Proxy


@pytest.fixture
def proxied(redis_server, prefix):
    with Proxy(redis_server.port) as proxy:
        store = RedisStore(proxy.url, prefix=prefix)
        yield proxy, store
        store.close()


@pytest.mark.parametrize("newer", [Override(limit=9), None], ids=["set", "reset"])
def test_delayed_duplicate_does_not_undo_a_newer_change(proxied, newer):
    proxy, store = proxied
    store.override(Q, "api", Override(limit=5), "api")
    held = proxy.hold(lambda request, number: b"EVALSHA" in request and b"limit api" in request, hang_up=True)
    store.override(Q, "api", Override(limit=1), "api")
    store.override(Q, "api", newer, "api")
    held.release()
    assert [state.override for state in store.gates(Q)] == ([newer] if newer else [])


def test_delayed_duplicate_of_quiet_does_not_undo_unquiet(proxied):
    proxy, store = proxied
    held = proxy.hold(lambda request, number: b"ZADD" in request, hang_up=True)
    store.request_quiet("m1", quiet=True)
    store.request_quiet("m1", quiet=False)
    held.release()
    assert store.quiet_request("m1").quiet is False


@pytest.mark.gate
def test_job_takes_the_same_commands_with_one_override_and_with_many(proxied, redis_server, prefix):
    _, store = proxied
    register_worker(store)

    def commands_of_a_job(job_id):
        put(store, job_id)
        with redis_server.client.monitor() as monitor:
            acknowledge(store, Completed(*claim_and_admit(store, LimiterSpec("api:0", limit=1))))
            store.heartbeat([Q], ["w1"], 60_000)
            redis_server.client.echo(prefix)
            seen = iter(lambda: monitor.next_command()["command"], f"ECHO {prefix}")
            return [command.split()[0] for command in seen if prefix in command]

    store.override(Q, "api:0", Override(limit=2), "api")
    commands_of_a_job("loads the scripts")
    few = commands_of_a_job("a")
    for n in range(1, 200):
        store.override(Q, f"api:{n}", Override(limit=2), "api")
    assert commands_of_a_job("b") == few
