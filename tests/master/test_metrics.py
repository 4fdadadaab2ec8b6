"""Tests for a pool's Prometheus metrics and health endpoints."""

import json
import re
import signal
import subprocess
import sys
import urllib.error
import urllib.request
from pathlib import Path

import pytest
import redis
import yaml

from batchq.features.feeds.record import FeedRecord
from batchq.features.metrics import store_metrics
from batchq.features.schedules.queries import list_schedules
from batchq.system.meters import BOUNDS_S
from tests.support.metrics import address, get, of, scrape
from tests.support.pools import on_redis, on_spool
from tests.support.rig import Rig, kill
from tests.support.servers import free_port
from tests.support.waiting import DEADLINE_S

APP = """
@app.job(queue="mail", max_attempts=2, backoff=fixed(0))
def send(n):
    if n % 3 == 0:
        raise ValueError("no")
    if n % 3 == 1:
        raise Dead("never")

@app.job(queue="slow", result=True)
async def wait():
    import asyncio
    await asyncio.sleep(0.06)

@app.job(queue="slow")
def stay(path):
    note("S")
    while not os.path.exists(path):
        time.sleep(0.01)
"""


@pytest.fixture
def metrics_rig(rig: Rig) -> Rig:
    rig.app(APP)
    return rig


@pytest.mark.smoke
def test_metrics_match_the_store_and_the_outcomes_of_handlers(metrics_rig: Rig) -> None:
    rig = metrics_rig
    rig.enqueue_many("send", [(n,) for n in range(30)], queue="mail")
    for _ in range(4):
        rig.enqueue("wait", queue="slow")
    pool = rig.start("--metrics-port", "0", "-q", "mail,slow", n=2, queue="mail")
    url = address(rig, pool)
    rig.until_counts("mail", done=10, dead=20)
    rig.until_counts("slow", done=4)
    samples = scrape(url)
    for queue in ("mail", "slow"):
        stats = rig.stats(queue)
        for state, count in stats.counts.items():
            assert of(samples, "batchq_jobs", queue=queue, state=state) == count
        for event, total in stats.totals.items():
            assert of(samples, "batchq_queue_events_total", queue=queue, event=event) == total
    for outcome, count in {"completed": 10, "failed": 20, "buried": 10, "released": 0, "timed_out": 0}.items():
        assert of(samples, "batchq_attempts_total", queue="mail", handler="send", outcome=outcome) == count
    assert of(samples, "batchq_run_seconds_count", queue="mail", handler="send") == 40
    # Only first claims record a wait, so a job that was released before it started has none.
    assert 0 < of(samples, "batchq_wait_seconds_count", queue="mail", handler="send") <= 30
    assert of(samples, "batchq_run_seconds_bucket", queue="slow", handler="wait", le="0.05") == 0
    assert of(samples, "batchq_run_seconds_bucket", queue="slow", handler="wait", le="+Inf") == 4
    assert 0.24 <= of(samples, "batchq_run_seconds_sum", queue="slow", handler="wait") < 60
    parts = [of(samples, "batchq_run_seconds_bucket", queue="mail", handler="send", le=f"{le:g}") for le in BOUNDS_S]
    assert parts == sorted(parts)
    assert of(samples, "batchq_store_up") == 1
    assert of(samples, "batchq_workers_wanted") == 2
    assert sum(of(samples, "batchq_workers", state=state) for state in ("booting", "idle", "busy")) == 2


@on_spool
def test_counters_survive_the_replacement_of_a_worker(metrics_rig: Rig) -> None:
    rig = metrics_rig
    rig.enqueue_many("send", [(2,)] * 10, queue="mail")
    pool = rig.start("--metrics-port", "0", "-q", "mail", "--max-jobs", "5", queue="mail")
    url = address(rig, pool)
    rig.until(lambda: pool.lines("recycled"), "the worker was replaced")
    rig.enqueue_many("send", [(2,)] * 20, queue="mail")
    rig.until_counts("mail", done=30)
    assert of(scrape(url), "batchq_attempts_total", queue="mail", handler="send", outcome="completed") == 30


@on_spool
def test_health_and_readiness_endpoints_follow_the_state_of_the_pool(metrics_rig: Rig) -> None:
    rig = metrics_rig
    pool = rig.start("--metrics-port", "0", "-q", "slow", "--pid-file", str(rig.folder / "pid"), queue="slow")
    url = address(rig, pool)
    assert get(f"{url}/healthz") == (200, "running\n")
    assert rig.until(lambda: get(f"{url}/readyz") == (200, "ready\n"), "the pool is ready")
    assert get(f"{url}/nowhere")[0] == 404
    with pytest.raises(urllib.error.HTTPError, match="405"):
        urllib.request.urlopen(f"{url}/metrics", data=b"x", timeout=DEADLINE_S)
    job = rig.enqueue("stay", str(rig.folder / "go"), queue="slow")
    rig.until_started(job)
    rig.until(lambda: of(scrape(url), "batchq_workers", state="busy") == 1, "the master has noticed")
    pool.process.terminate()
    rig.until(lambda: get(f"{url}/readyz") == (503, "stopping\n"), "the pool is not ready")
    assert get(f"{url}/healthz")[0] == 200
    (rig.folder / "go").touch()
    assert pool.wait() == 0


@on_spool
def test_start_fails_if_the_metrics_port_is_in_use(metrics_rig: Rig) -> None:
    rig = metrics_rig
    first = rig.start("--metrics-port", "0", "-q", "mail", queue="mail")
    port = address(rig, first).rpartition(":")[2]
    second = rig.start("--metrics-port", port, "-q", "mail", ready=False)
    assert second.wait() == 2
    assert f"metrics_port: 127.0.0.1:{port} is not available for listening" in second.log()


def test_documented_metrics_match_the_exported_ones(redis_rig: Rig) -> None:
    rig = redis_rig
    rig.app(APP + "\napp.schedule(send, every=0.5, args=[2])")
    FeedRecord("prices", "send", "", {}).save(rig.store, {"due": "0 6 * * *"})
    pool = rig.start("--metrics-port", "0", "-q", "mail", queue="mail")
    url = address(rig, pool)
    rig.until(lambda: any(one.last_success_ms for one in list_schedules(rig.store)), "the schedule has run")
    exported = {sample for sample, _ in scrape(url)}
    families = {re.sub(r"_(bucket|sum|count|created)$", "", sample) for sample in exported}
    for name in ("alerts.yml", "grafana.json", "metrics.md", "reference/metrics.md"):
        text = (Path(__file__).parents[2] / "docs" / name).read_text()
        named = set(re.findall(r"\bbatchq_[a-z_]+[a-z]\b", text))
        # Only a pool with an outbox has the first, and only the command `batchq metrics` the second.
        named = {metric for metric in named if not metric.startswith(("batchq_outbox_", "batchq_problems"))}
        assert named, name
        assert named <= exported | families, name
        if name == "reference/metrics.md":
            assert families <= named
        if name == "grafana.json":
            json.loads(text)


def test_reload_keeps_the_port_and_queue_totals_and_resets_handler_counters(redis_rig: Rig) -> None:
    rig = redis_rig
    rig.app(APP)
    port = free_port()
    rig.enqueue("send", 2, queue="mail")
    pool = rig.start("--metrics-port", str(port), "-q", "mail", queue="mail")
    url = address(rig, pool)
    rig.until_counts("mail", done=1)
    pool.send(signal.SIGHUP)
    rig.until(lambda: pool.lines("reloaded"), "the pool has reloaded")
    rig.until(lambda: len(pool.workers()) == 1, "the old worker has exited")
    rig.enqueue("send", 2, queue="mail")
    rig.until_counts("mail", done=2)
    samples = scrape(url)
    assert of(samples, "batchq_reloads_total") == 1
    assert of(samples, "batchq_queue_events_total", queue="mail", event="completed") == 2
    assert of(samples, "batchq_attempts_total", queue="mail", handler="send", outcome="completed") == 1


@on_redis
def test_the_keda_manifest_reads_a_backlog_while_no_pool_runs(rig):
    scaled, deployment, _ = yaml.safe_load_all((Path(__file__).parents[2] / "deploy" / "keda.yaml").read_text())
    [trigger], [container] = scaled["spec"]["triggers"], deployment["spec"]["template"]["spec"]["containers"]
    arguments = [*container["command"][1:], "--host", "127.0.0.1", "--port", "0"]
    command = [sys.executable, "-m", "batchq", *arguments]
    with subprocess.Popen(command, env=rig.env(), cwd=rig.folder, stderr=subprocess.PIPE, text=True) as server:
        try:
            url = server.stderr.readline().split()[-1]
            location = trigger["metadata"]["valueLocation"]
            assert f"\n{location} 0.0\n" in get(url)[1]
            rig.enqueue_many("send", [(1,), (2,)], delay_ms=1)
            rig.until(lambda: f"\n{location} 2.0\n" in get(url)[1], "the due jobs are counted")
            assert get(url.replace("/metrics", "/healthz"))[0] == 200
        finally:
            server.terminate()
    assert server.returncode == 0


@pytest.mark.slow_variants("False")
@on_redis
@pytest.mark.parametrize("serves", [False, True])
def test_metrics_command_counts_problems(rig, serves):
    rig.enqueue("send", 1)
    rig.enqueue("send", 1, queue="other")
    command = [sys.executable, "-m", "batchq", "metrics", "-q", "default", *(["--port", "0"] if serves else [])]
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen(command, env=rig.env() | {"BATCHQ_MAX_PENDING": "1"}, cwd=rig.folder, **output) as process:
        try:
            text = get(process.stdout.readline().split()[-1])[1] if serves else process.stdout.read()
        finally:
            process.terminate()
    assert re.findall(r'batchq_problems{kind="full",(.*)', text) == ['queue="default"} 1.0']


@on_spool
def test_pool_is_ready_only_while_a_worker_is_up(rig: Rig) -> None:
    rig.app("@app.on_worker_start\ndef connect():\n    hold()")
    pool = rig.start("--metrics-port", "0")
    url, unready = address(rig, pool), (503, "no worker is up yet\n")
    assert (get(f"{url}/healthz")[0], get(f"{url}/readyz")) == (200, unready)
    rig.release()
    rig.until(lambda: get(f"{url}/readyz")[0] == 200, "the pool is ready")
    (rig.folder / "release").unlink()
    kill(*pool.workers())
    rig.until(lambda: get(f"{url}/readyz") == unready, "the pool is not ready")


def test_unreadable_queue_has_only_the_metric_that_says_so(redis_rig: Rig) -> None:
    for queue in ("mail", "damaged"):
        redis_rig.enqueue("send", queue=queue)
    with redis.Redis.from_url(redis_rig.url) as client:
        for key in client.keys(f"{redis_rig.prefix}*damaged*"):
            client.set(key, "of another type")
    lines = store_metrics(redis_rig.store).splitlines()
    assert [line for line in lines if "damaged" in line] == ['batchq_queue_up{queue="damaged"} 0.0']
    assert 'batchq_queue_up{queue="mail"} 1.0' in lines
