"""Behaviour of hosted Redis services, imitated by a proxy in front of a real server."""

import socket
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

import pytest

from batchq import App, ConfigError, StoreUnavailable, log
from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.store import MAX_BYTES, OutagePolicy
from batchq.errors import QueueUnavailable
from batchq.job import Buried, NewJob, pack_row
from batchq.spool import inbox
from batchq.stores.redis.store import RedisStore
from batchq.stores.redis.transport import connect
from tests.support.drive import check, drive
from tests.support.proxy import Proxy
from tests.support.servers import free_port
from tests.support.startup.sitecustomize import PATIENT_S
from tests.support.timeouts import HOUR_S, retry_once
from tests.support.waiting import until


@pytest.fixture
def proxy(redis_server):
    with Proxy(redis_server.port) as proxy:
        yield proxy


@pytest.fixture
def app(proxy, prefix, spool, monkeypatch):
    monkeypatch.setattr(connect, "PROBE_EVERY_S", 0)
    retry_once(monkeypatch)
    with App(proxy.url, prefix=prefix, spool=spool, fallback_ephemeral=True) as app:
        yield app


def drain(app, spool):
    """Enqueue on another queue until the producer has forwarded its spool."""
    until(lambda: app.enqueue("work", queue="other") and not inbox.census(spool).files, "the spool is empty")


@pytest.mark.parametrize("error", ["ERR max requests limit exceeded", "THROTTLED slow down", "CROSSSLOT Keys differ"])
def test_unknown_refusal_spools_the_job(app, proxy, spool, store, error, monkeypatch):
    events = []
    monkeypatch.setattr(log, "event", lambda level, name, **fields: events.append((name, fields.get("error"))))
    proxy.refuse = lambda request: error
    for _ in range(3):
        app.enqueue("work")
    assert inbox.census(spool).files == 3
    [(name, text)] = events
    assert name == "store_unavailable"
    assert error in text
    proxy.refuse = None
    drain(app, spool)
    assert store.stats("default").totals["enqueued"] == 3


@pytest.mark.parametrize("error", ["ERR upstream failure", "NOPERM no permissions"])
def test_job_that_was_stored_before_a_refusal_is_not_forwarded_again(app, proxy, spool, store, error):
    app.enqueue("work", queue="other")

    def lose_reply(reply):
        if reply.startswith(b"*") and proxy.refuse is None:
            proxy.refuse = lambda request: error
            return True
        return False

    proxy.cut = lose_reply
    job = app.enqueue("work")
    assert inbox.census(spool).files == 1
    store.cancel("default", [job.id])
    proxy.cut = proxy.refuse = None
    drain(app, spool)
    assert store.stats("default").totals["enqueued"] == 1


def test_worker_is_not_blocked_by_a_refusal_of_one_call(proxy, prefix):
    with closing(RedisStore(proxy.url, prefix=prefix)) as store:
        store.set_outage_policy(OutagePolicy(retry_until=lambda: False))
        proxy.refuse = lambda request: b"{big}" in request and "ERR max request size exceeded"
        with pytest.raises(QueueUnavailable, match="request size"):
            store.promote("big")
        assert store.promote("small").moved == 0
        assert (store.outage.since, proxy.connections) == (None, 1)


def test_disabled_diagnostic_commands_are_no_outage(app, proxy):
    proxy.refuse = lambda request: (b"CONFIG" in request or b"INFO" in request) and "ERR Command is not available"
    assert "not checked" in app.store.warnings()[0]
    assert app.store.outage.since is None


def test_single_endpoint_in_cluster_mode(serve, prefix):
    """The node's own address is unreachable, as behind a port mapping."""
    node = serve("--cluster-enabled", "yes", "--cluster-port", str(free_port()))
    node.client.config_set("cluster-announce-port", free_port())
    with closing(RedisStore(node.url, prefix=prefix, patience_s=0)) as store:
        with pytest.raises(StoreUnavailable, match="CLUSTERDOWN"):
            store.queues()
        node.client.execute_command("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
        until(lambda: b"state:ok" in node.client.execute_command("CLUSTER", "INFO"), "the cluster is up")
        drive(store)
        check(store, "one endpoint")
    with pytest.raises(ConfigError, match=r"database.*found 1"):
        RedisStore(node.url.removesuffix("0") + "1").ping()


@pytest.mark.gate
def test_reads_of_many_jobs_stay_below_the_argument_limit(proxy, prefix):
    proxy.refuse = lambda request: int(request[1 : request.index(b"\r")]) > 3999 and "ERR too many arguments"
    ids = [f"job{number}" for number in range(4100)]
    with closing(RedisStore(proxy.url, prefix=prefix)) as store:
        store.enqueue("mail", [NewJob(one, pack_row("send")) for one in ids])
        assert [job.id for job in store.jobs("mail", State.PENDING, limit=5000).jobs] == ids
        assert len(store.outlines("mail", State.PENDING, "", 5000)[0]) == len(ids)
        assert store.checkpoints("mail", ids) == [b""] * len(ids)
        assert store.workflows().are_dead("mail", ids) == [False] * len(ids)


def test_scripts_read_few_large_rows_at_a_time(store, monkeypatch):
    ids = [f"job{number}" for number in range(6)]
    store.enqueue("mail", [NewJob(one, pack_row("send", [one * 100_000])) for one in ids])
    store.register("mail", "w", 60_000)
    claims = []
    while len(claims) < len(ids):
        claims += store.claim("mail", "w", 10, len(claims)).claims
    calls, run_script = [], store._redis.run_script

    def record(name, *args):
        calls.append((name, reply := run_script(name, *args)))
        return reply

    monkeypatch.setattr(store._redis, "run_script", record)
    assert sorted(store.seal("mail", "w").claims) == sorted(claims)
    assert len(repr(calls)) < MAX_BYTES
    store.acknowledge("mail", "w", [Buried(claim, "buried", b"") for claim in claims])
    assert store.requeue("mail", ids).codes == [ResultCode.OK] * 6
    assert [name for name, _ in calls].count("requeue") == 3


def test_credential_provider_does_not_use_up_the_timeout(redis_server, monkeypatch):
    def slow_token():
        delays_s.append(HOUR_S)
        return "default", "any"

    delays_s = []
    for module in ("connect", "connection", "connector", "link"):
        monkeypatch.setattr(
            f"batchq.stores.redis.transport.{module}.monotonic", lambda: time.monotonic() + sum(delays_s)
        )
    monkeypatch.setitem(globals(), "slow_token", slow_token)
    with closing(RedisStore(f"{redis_server.url}?credential_provider={__name__}:slow_token")) as store:
        assert store.now_ms() > 0
    assert delays_s == [HOUR_S]


@pytest.mark.process
def test_command_finds_the_credential_provider_in_the_project(redis_server, prefix, tmp_path):
    (tmp_path / "auth.py").write_text("def token():\n    return 'default', 'any'\n")
    url = f"{redis_server.url}?credential_provider=auth:token"
    command = [Path(sys.executable).with_name("batchq"), "pause", "mail", "--url", url, "--prefix", prefix]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert "credential_provider" not in done.stderr
    assert "mail" in done.stdout + done.stderr


@pytest.mark.skipif(not hasattr(socket, "TCP_KEEPIDLE"), reason="needs Linux")
def test_idle_connection_sends_keepalives(redis_server):
    with closing(connect.connector_for(redis_server.url, socket_timeout_s=PATIENT_S).link()) as link:
        link.ask([("PING",)])
        with socket.fromfd(link.fileno(), socket.AF_INET, socket.SOCK_STREAM) as sock:
            assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 30
