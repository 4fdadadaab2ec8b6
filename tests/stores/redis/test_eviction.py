"""A Redis that deletes jobs when it is full is refused, and a full one names its dead jobs."""

import asyncio

import pytest

from batchq import App, ConfigError, StoreFull
from batchq.job import Buried
from tests.support.operations import acknowledge_one
from tests.support.rig import opened

EVICTING = ("--maxmemory", "64mb", "--maxmemory-policy", "allkeys-lru")


@pytest.mark.parametrize(
    "send",
    [
        lambda call: call.enqueue(),
        lambda call: asyncio.run(call.aenqueue()),
        lambda call: call.enqueue_many([()] * 1000),
    ],
)
def test_producer_refuses_an_evicting_server_until_it_is_corrected(serve, send):
    server = serve(*EVICTING)
    with App(server.url, fallback_ephemeral=True) as app:
        for _ in range(2):
            with pytest.raises(ConfigError, match=r"maxmemory-policy is allkeys-lru.*accept_eviction"):
                send(app.call("send"))
        assert server.client.dbsize() == 0
        server.client.config_set("maxmemory-policy", "noeviction")
        assert send(app.call("send")).created


def test_harmless_accepted_or_unreadable_policy_is_not_refused(serve):
    server = serve(*EVICTING)

    def send(**settings):
        with App(server.url, fallback=False, **settings) as app:
            return app.enqueue("send").created

    assert send(accept_eviction=True)
    server.client.config_set("maxmemory", "0")
    assert send()
    server.client.config_set("maxmemory", "64mb", "maxmemory-policy", "volatile-lru")
    assert send()
    server.client.config_set("maxmemory-policy", "allkeys-lru")
    server.client.execute_command("ACL", "SETUSER", "default", "-info")
    assert send()


@pytest.mark.process
def test_pool_refuses_an_evicting_server_but_a_burst_drains_it(serve, tmp_path, prefix):
    with opened(tmp_path, "redis", serve(*EVICTING).url, prefix) as rig:
        rig.app("@app.job\ndef count(n):\n    if n: count.enqueue(n - 1)")
        rig.enqueue_many("count", [(2,)])
        pool = rig.start(ready=False)
        assert pool.wait() == 2
        assert "accept_eviction" in pool.log()
        rig.run_burst()
        assert rig.stats().totals["completed"] == 3
        rig.start("--accept-eviction")


@pytest.mark.parametrize("fallback", [False, True])
def test_full_server_counts_its_dead_jobs(serve, tmp_path, caplog, fallback):
    server = serve()
    with App(server.url, spool=tmp_path / "spool", fallback=fallback, fallback_ephemeral=True) as app:
        app.enqueue("send", queue="mail")
        app.store.register("mail", "w1", 60_000)
        acknowledge_one(app.store, Buried(app.store.claim("mail", "w1", 1, 0).claims[0], "buried", b""))
        server.client.config_set("maxmemory", "1")
        try:
            assert app.enqueue("send").spooled
            text = caplog.text
        except StoreFull as error:
            text = str(error)
    assert "has 1 dead job." in text
    assert "batchq purge --state dead" in text
