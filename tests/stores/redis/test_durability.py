"""enqueue_confirm waits for replicas or the AOF before it reports a job as stored."""

import asyncio
import os
import subprocess
import sys
from contextlib import ExitStack

import pytest

from batchq import App, ConfigError, StoreUnavailable
from batchq.admin.checks.permissions import check_permissions
from batchq.core.formats.states import ResultCode
from batchq.core.storage.store import RetentionPeriods
from batchq.core.util.clock import ManualClock
from batchq.errors import QueueFull, SpoolError
from batchq.job import IdempotencyKey
from batchq.spool import drop
from batchq.stores.fallback.forward import RedisDrain
from batchq.stores.redis import durability
from tests.stores.redis.keys import pending
from tests.support.ingress import web
from tests.support.outages import DURABLE
from tests.support.spools import a_job
from tests.support.startup.sitecustomize import PATIENT_S
from tests.support.topology import AT_ONCE
from tests.support.waiting import until


@pytest.fixture
def app_on(spool):
    """Open apps that wait 0.25 s for a confirmation, unless a test that expects one passes more time."""
    with ExitStack() as stack:
        defaults = {"spool": spool, "fallback_ephemeral": True, "enqueue_confirm": "replicas:1", "enqueue_timeout": 0.5}
        yield lambda server, **settings: stack.enter_context(App(server.url, **defaults | settings))


def replicate(primary, replica):
    replica.client.replicaof("127.0.0.1", primary.port)
    primary.client.set("probe", 1)
    until(lambda: primary.client.wait(1, 100), "the replica acknowledges writes")
    return replica


def enqueue_with_every_method(app):
    """Enqueue 1,002 jobs and return how many were spooled."""

    @app.job(name="work")
    def work(number):
        pass

    single, awaited = work.enqueue(0), asyncio.run(work.aenqueue(0))
    return single.spooled + awaited.spooled + work.enqueue_many((n,) for n in range(1000)).spooled


def test_confirmed_jobs_are_on_the_replica(serve, app_on):
    primary = serve(*AT_ONCE)
    replica = replicate(primary, serve())
    assert enqueue_with_every_method(app_on(primary, enqueue_timeout=PATIENT_S)) == 0
    assert len(pending(replica)) == 1002


def test_full_server_accepts_and_confirms_a_signal(serve, app_on):
    primary = serve(*AT_ONCE)
    replica = replicate(primary, serve())
    ref = app_on(primary, enqueue_timeout=PATIENT_S).enqueue("work")
    primary.client.config_set("maxmemory", 1)
    assert ref.signal("go")
    assert replica.client.hget("bq:{default}:checkpoints", f"{ref.id} length") == b"1"


@pytest.mark.parametrize("lost", [False, True])
def test_unconfirmed_jobs_stay_in_the_spool_until_confirmed(serve, app_on, spool, short_wait, monkeypatch, lost):
    primary, clock = serve(*AT_ONCE), ManualClock()
    assert enqueue_with_every_method(app_on(primary)) == 1002
    app = app_on(primary, enqueue_timeout=PATIENT_S)
    forwarder = RedisDrain(app.store, spool, RetentionPeriods(), clock=clock)
    assert forwarder.run().jobs == 0
    assert forwarder.jobs_waiting() == 1002
    assert "0 of 1 replicas" in str(forwarder.blocked_by)

    if lost:
        primary.client.flushall()
    replica = replicate(primary, serve())
    clock.advance(5000)
    monkeypatch.undo()  # Ends short_wait.
    assert forwarder.run().jobs == 1002
    assert len(pending(replica)) == len(set(pending(replica))) == 1002


def test_aof_is_confirmed_on_the_primary_and_a_replica(serve, app_on):
    primary = serve(*AT_ONCE, *DURABLE)
    if primary.client.info()["redis_version"].startswith("7.0"):
        pytest.skip("WAITAOF needs Redis 7.2")
    replica = replicate(primary, serve(*DURABLE))
    app = app_on(primary, enqueue_confirm="aof,replicas:1", enqueue_timeout=PATIENT_S)
    refs = [app.enqueue("work") for _ in range(20)]
    assert not any(ref.spooled for ref in refs)
    assert pending(replica) == [ref.id for ref in refs]


def test_doctor_blames_the_replicas_and_not_the_permissions(serve, app_on, short_wait):
    finding = check_permissions(app_on(serve(), enqueue_timeout=PATIENT_S).settings)
    assert "0 of 1 replicas" in str(finding)
    assert "ACL" not in str(finding)


def test_enqueue_command_reports_why_it_spooled(serve, spool):
    url = serve().url.replace("//", "//user:wrong@")
    env = os.environ | {"BATCHQ_URL": url, "BATCHQ_SPOOL": str(spool), "BATCHQ_FALLBACK_EPHEMERAL": "true"}
    command = [sys.executable, "-m", "batchq", "enqueue", "--no-check", "work"]
    done = subprocess.run(command, env=env | {"BATCHQ_ENQUEUE_TIMEOUT": "60s"}, capture_output=True, text=True)
    assert done.returncode == 0
    assert "password" in done.stderr.partition("waits in this host's spool")[2]


def test_ingress_spools_or_refuses_an_unconfirmed_event(serve, app_on, spool):
    server = serve()
    app = app_on(server)
    assert web(app).post("/q/mail/send", content=b"{}").status_code == 202
    assert RedisDrain(app.store, spool, RetentionPeriods()).jobs_waiting() == 1
    assert web(app_on(server, fallback=None)).post("/q/mail/send", content=b"{}").status_code == 503


def test_deduplicated_resend_is_not_confirmed_by_a_stalled_replica(serve, app_on, short_wait):
    primary = serve(*AT_ONCE)
    replicate(primary, serve()).client.execute_command("CLIENT", "PAUSE", 60_000, "WRITE")
    jobs, key = [a_job()], IdempotencyKey("stream", 1)
    app_on(primary, enqueue_confirm="reply", enqueue_timeout=PATIENT_S).store.enqueue("default", jobs, key)
    with pytest.raises(StoreUnavailable, match="0 of 1 replicas") as caught:
        app_on(primary, fallback=None, enqueue_timeout=PATIENT_S).store.enqueue("default", jobs, key)
    assert (caught.value.maybe, caught.value.mark) == (True, key)


def test_later_enqueue_does_not_hide_a_lost_one(serve, app_on, short_wait):
    primary = serve(*AT_ONCE)
    store = app_on(primary, fallback=None, enqueue_timeout=PATIENT_S).store
    with pytest.raises(StoreUnavailable) as caught:
        store.enqueue("default", [a_job("lost")])
    primary.client.flushall()
    store.confirm_enqueues("reply")
    store.enqueue("default", [a_job("later")])
    assert store.enqueue("default", [a_job("lost")], caught.value.mark).codes == [ResultCode.OK]


def test_later_enqueue_does_not_hide_a_resend_that_found_the_queue_full(serve, app_on):
    server = serve()
    store = app_on(server, enqueue_confirm="reply", enqueue_timeout=PATIENT_S).store
    store.enqueue("default", [a_job()])
    server.client.execute_command("CLIENT", "KILL", "TYPE", "normal")
    with pytest.raises(QueueFull) as caught:
        store.enqueue("default", [a_job("refused")], max_pending=1)
    store.enqueue("default", [a_job()])
    assert store.enqueue("default", [a_job("refused")], IdempotencyKey(*caught.value.mark)).codes == [ResultCode.OK]


def test_write_is_repeated_if_the_connection_ends_before_the_wait(serve, app_on, monkeypatch):
    primary = serve(*AT_ONCE)
    replica = replicate(primary, serve())

    def lose_the_write(self, *args, **kwargs):
        monkeypatch.undo()
        primary.client.flushall()
        primary.client.execute_command("CLIENT", "KILL", "TYPE", "normal")
        self.wait(*args, **kwargs)

    app = app_on(primary, enqueue_timeout=PATIENT_S)
    monkeypatch.setattr(durability.Confirmation, "wait", lose_the_write)
    ref = app.enqueue("work")
    assert pending(replica) == [ref.id]


def test_aof_is_confirmed_or_the_server_is_too_old(serve, app_on):
    server = serve(*DURABLE)
    app = app_on(server, enqueue_confirm="aof", enqueue_timeout=PATIENT_S)
    if server.client.info()["redis_version"].startswith("7.0."):
        with pytest.raises(ConfigError, match=r"Redis 7\.2 or newer"):
            app.enqueue("work")
        assert pending(server) == []
        return
    assert not app.enqueue("work").spooled
    assert app_on(server, enqueue_confirm="aof,replicas:1").enqueue("work").spooled
    with pytest.raises(ConfigError, match="appendonly yes"):
        app_on(serve(), enqueue_confirm="aof", enqueue_timeout=PATIENT_S).enqueue("work")


def test_missing_permission_is_reported_before_anything_is_stored(serve, app_on, spool):
    server = serve()
    server.client.execute_command("ACL", "SETUSER", "default", "-wait")
    app = app_on(server, enqueue_timeout=PATIENT_S)
    with pytest.raises(ConfigError, match=r"\+wait permission"):
        app.enqueue("work")
    drop(spool, [("default", a_job())])
    forwarder = RedisDrain(app.store, spool, RetentionPeriods())
    with pytest.raises(SpoolError, match=r"\+wait permission"):
        forwarder.run()
    assert (pending(server), forwarder.waiting()) == ([], 1)


@pytest.mark.parametrize("mode", ["replicas", "replicas:0", "aof,", "yes", 1])
def test_invalid_mode_is_rejected(mode):
    with pytest.raises(ConfigError, match="replicas:N"):
        App("memory:", enqueue_confirm=mode).enqueue("work")


def test_import_fails_until_its_rows_are_confirmed(serve, tmp_path):
    primary = serve(*AT_ONCE)
    (tmp_path / "rows.csv").write_text("n\n" + "1\n" * 1000)

    def run_import(timeout):
        settings = {"URL": primary.url, "ENQUEUE_CONFIRM": "replicas:1", "ENQUEUE_TIMEOUT": timeout, "SPOOL": "spool"}
        env = os.environ | {f"BATCHQ_{name}": value for name, value in settings.items()}
        command = [
            sys.executable,
            "-m",
            "batchq",
            "import",
            "--no-check",
            "rows.csv",
            "--job",
            "work",
            "--retry-for",
            "0",
        ]
        return subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)

    failed = run_import("2s")
    assert failed.returncode != 0
    assert "0 of 1 replicas" in failed.stderr
    primary.client.flushall()
    replica = replicate(primary, serve())
    assert run_import("30s").returncode == 0
    assert len(pending(replica)) == 1000


def test_closing_a_batch_is_confirmed(serve, app_on):
    primary = serve(*AT_ONCE)
    batch = app_on(primary, enqueue_confirm="reply", enqueue_timeout=PATIENT_S).batch(on_complete="report")
    batch.close()
    with pytest.raises(StoreUnavailable):
        app_on(primary).get_batch(batch.id).close()
    replica = replicate(primary, serve())
    app_on(primary, enqueue_timeout=PATIENT_S).batch(on_complete="report").close()
    assert len(pending(replica)) == 2


def test_import_can_be_cancelled_without_a_replica(serve, app_on, short_wait, tmp_path):
    primary, path = serve(), tmp_path / "rows.csv"
    path.write_text("name\nann\nbo\n")
    imported = app_on(primary, enqueue_confirm="reply", enqueue_timeout=PATIENT_S).import_file(path, "load")
    assert app_on(primary, enqueue_timeout=PATIENT_S).get_import(imported.id).cancel() == 2
