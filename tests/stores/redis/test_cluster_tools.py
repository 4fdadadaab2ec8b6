"""While a cluster node is down, the tools show the other queues, and say what they could not read."""

import itertools
import json
from contextlib import closing

import pytest

from batchq import App
from batchq.admin.snapshot import Poller
from batchq.cli import main
from batchq.core.formats.schedule import parse_record
from batchq.core.storage.store import OutagePolicy
from batchq.dashboard.cache import Cache
from batchq.errors import QueueUnavailable
from batchq.features.metrics import read_all, render, store_metrics
from batchq.features.schedules.queries import pause_schedule
from batchq.features.schedules.records import track_workflow
from batchq.features.schedules.scheduler import Scheduler
from batchq.features.schedules.tasks import StoredSchedules
from batchq.master.tasks.base import Access
from batchq.stores.lists import SharedLists
from batchq.stores.redis.store import RedisStore
from batchq.stores.redis.transport.connect import Links
from tests.support.cluster import cluster as cluster
from tests.support.cluster import killed, queues_apart
from tests.support.cluster import slow_node_is_not_down as slow_node_is_not_down
from tests.support.dashboard import connect
from tests.support.logs import reasons
from tests.support.waiting import until

LISTS = ("queues", "masters", "scheduled", "stored_scheduled")


@pytest.fixture
def outage(cluster, prefix):
    """Return a function that makes an app whose lists of these names are on the same node as its queue `bad`."""
    apps = []

    def make(*lost):
        bad, good, _ = queues_apart(cluster, prefix)
        slots = {name: cluster.owner(name) for name in (bad, good)}
        for number in itertools.count():
            own = f"{prefix}-{number}"
            on_failed = {name for name in (*LISTS, "master:m") if cluster.owner(f"{own}:{name}") is slots[bad]}
            if on_failed == set(lost):
                break
        app = App(cluster.url, prefix=own, fallback=None)
        apps.append(app)
        for queue in (bad, good, good):
            app.enqueue("work", queue=queue)
        app.store.publish("m", {"id": "m", "queues": [good], "workers": []}, 600_000)
        app.store.set_outage_policy(OutagePolicy(retry=False, log=False))
        return app, good, bad

    yield make
    for app in apps:
        app.close()


@pytest.mark.parametrize("lost", [*LISTS, "master:m"])
def test_metrics_of_a_healthy_queue_need_no_list(cluster, outage, lost):
    app, good, bad = outage(lost)
    with killed(cluster, bad):
        text = store_metrics(app.store)
    assert f'batchq_queue_backlog{{queue="{good}"}} 2.0' in text
    assert f'batchq_queue_backlog{{queue="{bad}"}}' not in text
    assert 'batchq_problems{kind="check_failed",queue=""} 1.0' in text
    counts = [line.split()[-1] for line in text.splitlines() if line.startswith(("batchq_pools", "batchq_queue_pools"))]
    assert counts == ([] if lost.startswith("master") else ["1.0", "1.0"])


def test_server_remembers_the_queues_while_their_list_is_missing(cluster, outage):
    app, good, bad = outage("queues", "masters")
    known = set()
    read_all(app.store, (), (), SharedLists(app.store, known))
    with killed(cluster, bad):
        text = render(read_all(app.store, (), (), SharedLists(app.store, known)))
        with pytest.raises(QueueUnavailable):
            store_metrics(app.store)
    assert f'batchq_queue_up{{queue="{good}"}} 1.0' in text
    assert f'batchq_queue_up{{queue="{bad}"}} 0.0' in text


def test_command_without_a_key_goes_to_another_node(cluster, prefix):
    on_first = next(queue for queue in queues_apart(cluster, prefix) if cluster.owner(queue) is cluster.nodes[0])
    with killed(cluster, on_first), closing(RedisStore(cluster.url, prefix=prefix, patience_s=0)) as store:
        assert store.now_ms() > 0


@pytest.fixture
def command(cluster, capsys, monkeypatch, tmp_path):
    """Run a command in this process, and return its exit code and output."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("BATCHQ_ENQUEUE_TIMEOUT", "30s")
    monkeypatch.setenv("BATCHQ_SOCKET_TIMEOUT", "30s")
    monkeypatch.setattr(Links, "_may_wait", lambda self, call: False)

    def run(app, *args):
        capsys.readouterr()
        code = main([*args, "--url", cluster.url, "--prefix", app.settings.prefix])
        return code, capsys.readouterr().out

    return run


@pytest.mark.slow_variants("lost[01]")
@pytest.mark.parametrize("lost", [(), ("masters",), ("queues",)])
def test_commands_show_the_healthy_queue_and_still_fail(cluster, outage, command, lost):
    app, good, bad = outage(*lost)
    with killed(cluster, bad):
        (code, text), (json_code, data) = command(app, "status"), command(app, "status", "--json")
        metrics_code, metrics = command(app, "metrics", "-q", good)
        doctor_code, _ = command(app, "doctor")
    assert (code, json_code, metrics_code, doctor_code) == (4, 4, 4, 1)
    assert [good, "2"] in [line.split()[:2] for line in text.splitlines()]
    assert ("unknown, because the list of pools" in text) == ("masters" in lost)
    status = json.loads(data)
    assert (status["store"]["up"], list(status["queues"])) == (False, [good])
    assert list(status["unavailable"]["queues"]) == ([] if "queues" in lost else [bad])
    assert (status["unavailable"]["workers"], status["unavailable"]["queue_list"]) == (
        "masters" in lost,
        "queues" in lost,
    )
    assert {one["kind"] for one in status["problems"]} == {"store_down", *(["check_failed"] if lost else [])}
    assert f'batchq_queue_backlog{{queue="{good}"}} 2.0' in metrics
    assert ('kind="check_failed"' in metrics) == bool(lost)


@pytest.mark.slow_variants("lost1")
@pytest.mark.parametrize("lost", [(), ("masters", "queues")])
def test_dashboard_shows_the_healthy_queue(cluster, outage, lost, monkeypatch):
    app, good, bad = outage(*lost)
    client = connect(app)
    client.html("/")
    client.headers["X-Batchq-Poll"] = "1"
    with killed(cluster, bad):
        monkeypatch.setattr(client.app, "_cache", Cache())
        overview, data = client.text("/"), client.get("/overview.json")
        pages = [client.text(f"/{page}") for page in ("jobs", "failures", "limits", "groups", "backlog", "handlers")]
        assert client.get(f"/?queue={bad}").status_code == 503
    assert "Pending 2 " in overview
    assert f"Queue {bad} is unavailable" in overview
    assert "No pool" not in overview
    assert ("Busy workers unknown" in overview) == bool(lost)
    assert (data.status_code, [one["name"] for one in data.json()["queues"]]) == (503, [good])
    assert all(f"Queue {bad} cannot be read" in page for page in pages)


@pytest.mark.slow_variants("lost[02]")
@pytest.mark.parametrize("lost", [(), ("masters",), ("queues",)])
def test_dashboard_tells_a_monitor_of_the_outage(cluster, outage, lost):
    app, good, bad = outage(*lost)
    client = connect(app)
    client.html("/metrics")
    with killed(cluster, bad):
        overview, metrics = client.get("/"), client.get("/metrics")
    assert (overview.status_code, f"queue={good}" in overview.text) == (503, True)
    # Only the status can signal a missing list, because these metrics have no `batchq_store_up`.
    assert metrics.status_code == (503 if lost else 200)
    assert f'batchq_queue_backlog{{queue="{good}"}} 2.0' in metrics.text
    assert f'batchq_queue_up{{queue="{bad}"}} 0.0' in metrics.text


@pytest.mark.parametrize("lost", ["scheduled", "stored_scheduled"])
def test_node_with_only_a_list_of_schedules_is_an_outage(cluster, outage, command, lost):
    app, good, bad = outage(lost)
    app.store.forget(bad)
    with killed(cluster, bad):
        _, data = command(app, "status", "--json")
        doctor_code, _ = command(app, "doctor")
        overview = connect(app).get("/overview.json")
    assert [(one["kind"], one["level"]) for one in json.loads(data)["problems"]] == [("store_down", "bad")]
    assert doctor_code == 1
    assert (overview.status_code, [one["name"] for one in overview.json()["queues"]]) == (503, [good])


def test_top_shows_the_healthy_queue_and_recovers(cluster, outage):
    app, good, bad = outage("masters")
    poller = Poller(app.store, cluster.url, 60, lambda: None)
    snapshot = poller.snapshot
    with killed(cluster, bad):
        poller.poll()
    assert (snapshot.down_since, snapshot.queues[good].stats.counts["pending"]) == (None, 2)
    assert not snapshot.queues[bad].seen
    assert {one.kind for one in snapshot.problems} == {"store_down", "check_failed"}

    def has_recovered():
        poller._masters_at = 0
        poller.poll()
        return snapshot.queues[bad].seen and not snapshot.unread

    until(has_recovered, "the node is read again")


def declare(app, queue, *names):
    work = app.job(name=f"work-{queue}", queue=queue)(lambda: None)
    for name in names:
        app.schedule(work, every=1, name=name)
    return [app.registry.schedules[name] for name in names]


@pytest.mark.slow_variants("lost1")
@pytest.mark.parametrize("lost", [(), ("scheduled",)])
def test_schedule_starts_during_an_outage_unless_it_may_have_moved(cluster, outage, lost, caplog):
    app, good, bad = outage(*lost)
    old, moved = declare(app, good, "old", "moved")
    Scheduler(app.store, good, [old]).run()
    Scheduler(app.store, bad, [moved._replace(queue=bad)]).run()
    pause_schedule(app.store, "moved")
    scheduler = Scheduler(app.store, good, [old, moved])
    with killed(cluster, bad):
        before = app.store.stats(good).totals["enqueued"]
        until(lambda: scheduler.run() >= 0 and app.store.stats(good).totals["enqueued"] > before, "a tick")
        assert list(app.store.schedules(good)) == ["old"]
    assert len(reasons(caplog, "schedule_waits")) == 1
    until(lambda: scheduler.run() >= 0 and "moved" in app.store.schedules(good), "the other schedule starts")


def test_stored_schedule_ticks_without_the_list_of_queues(cluster, outage, monkeypatch):
    app, good, bad = outage("stored_scheduled")
    read = []
    monkeypatch.setattr("batchq.features.schedules.tasks.run_stored", lambda store, queue: read.append(queue))
    with killed(cluster, bad):
        list(StoredSchedules(Access(app.store, [good], lambda: 0), [good]).slices())
    assert read == [good]


def test_schedule_whose_last_run_is_on_the_failed_node_does_not_stop_the_others(cluster, outage):
    app, good, bad = outage()
    work = app.job(name="work", queue=good)(lambda: None)
    app.schedule(work, every=0.1, name="waits", overlap=False)
    app.schedule(work, every=0.1, name="ticks", overlap=True)
    Scheduler(app.store, good, app.registry.schedules.values()).run()
    track_workflow(app.store, good, "waits", bad, "flow")
    scheduler = Scheduler(app.store, good, app.registry.schedules.values())

    def runs(name):
        return parse_record(app.store.schedules(good)[name]).runs

    before = runs("waits")
    with killed(cluster, bad):
        until(lambda: scheduler.run() >= 0 and runs("ticks") >= 4, "the other schedule ticks")
        assert runs("waits") == before
