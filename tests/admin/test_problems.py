"""The problems that `doctor`, `status`, `top` and the overview share."""

from collections import Counter
from contextlib import closing

import pytest

from batchq import Breaker, current_job
from batchq.admin import snapshot
from batchq.admin.checks.inspection import Inspection
from batchq.admin.checks.problems import list_problems, run_checks, shortlist
from batchq.admin.checks.queues import open_circuits, parked_jobs
from batchq.admin.checks.schedules import stored_schedules
from batchq.admin.checks.server import check_server
from batchq.cli.top.draw import View, screen
from batchq.core.handlers.finding import Finding
from batchq.core.settings.config import Settings
from batchq.core.util.clock import ManualClock
from batchq.dashboard import cache
from batchq.errors import StoreDenied
from batchq.stores.factory import open_store
from tests.support.dashboard import HTML, connect
from tests.support.servers import Server, flavours

DAY_MS = 86_400_000


def serve(store, *queues, **report):
    store.publish("master", {"id": "master", "host": "web-1", "queues": queues, **report}, DAY_MS)


def find(store, settings):
    inspection = Inspection.read(store, settings)
    return list_problems(inspection, run_checks(inspection, reads=True))


def top(app, columns=200, rows=40):
    poller = snapshot.Poller(app.store, "memory:", 1, lambda: None, settings=app.settings)
    while not poller.snapshot.is_checked:
        poller.poll()
    return [line.plain.rstrip() for line in screen(poller.snapshot, View(), columns, rows, 0)]


def test_top_and_the_overview_start_with_the_same_problems(app, jobs, backend):
    client = connect(app)
    serve(app.store, "default", "held")
    app.echo.enqueue()
    app.echo.options(queue="later", delay=7200).enqueue()
    app.pause("held")
    assert (find(app.store, app.settings), 'id="problems"' in client.html("/")) == ([], False)
    assert top(app)[1].startswith("pending 1")

    app.open_circuit("limited:secret", "default", 3600)
    app.limited.enqueue("secret")
    app.die.options(sequence="secret", halt_on_dead=True).enqueue("no")
    app.enqueue("missing")
    app.save_schedule(app.call("die"), name=HTML, cron="@yearly", args=["no"])
    app.run_schedule(HTML)
    jobs.run_pending()
    app.echo.options(queue="held").enqueue()
    app.echo.options(queue="idle").enqueue_many([()] * 2)
    problems = find(app.store, app.settings)
    assert [one.text.partition(" waiting")[0] for one in problems] == [
        "no pool serves queue idle, which has 2 jobs",
        "queue default has 1 job parked for the handler missing, which the workers do not know",
        f"stored schedule {HTML} is failing",
        "queue default has 1 sequence halted by a dead job",
        "queue default has 1 open circuit, with 1 job",
        "queue held is paused, with 1 job",
    ]
    page, lines = client.text("/"), top(app)
    for problem, line in zip(problems, lines[1:], strict=False):
        text, advice = problem.sentences
        assert (text in page, advice in line) == (True, True)
    html = client.html("/")
    assert html.index('id="problems"') < html.index("<h1>")
    assert ("<img src=x" in html, "secret" in html) == (False, False)
    assert "missing" in client.text("/jobs?state=delayed&queue=default&job=missing")
    assert 'href="./jobs?state=delayed&amp;queue=default&amp;job=missing"' in html
    assert [one["kind"] for one in client.get("/overview.json?queue=idle").json()["problems"]] == [
        "no_pool",
        "failing_schedule",
    ]


@pytest.mark.parametrize("is_dedicated", [False, True])
def test_advice_for_a_full_queue_names_the_setting_that_adds_its_workers(app, jobs, is_dedicated):
    app.echo.enqueue()
    serve(app.store, "default", dedicated={"default" if is_dedicated else "mail": {"processes": 1, "concurrency": 1}})
    [full] = find(app.store, Settings(max_pending=(("*", 1),), spool=app.settings.own_spool))
    assert ("-n cannot help" in full.advice) == is_dedicated


def test_stopped_pools_come_first_with_their_effects(app, jobs, backend):
    app.save_schedule(app.call("echo"), name="often", every=60)
    app.echo.enqueue()
    backend.advance(12 * 60_000)
    assert [one.text for one in find(app.store, app.settings)] == [
        "no pool is running, so no job can start",
        "no pool serves queue default, which has 1 job waiting for 12m",
        "stored schedules of queue default are overdue by 11m",
    ]
    assert 'class="down">No pool is running<' in connect(app).html("/")
    serve(app.store, "default", state="quiet", spooled=1200)
    kinds = [one.kind for one in find(app.store, Settings(max_pending=(("*", 1),), spool=app.settings.own_spool))]
    spooled = [] if app.store.traits.kind == "spool" else ["spooled_jobs"]
    assert kinds == ["quiet_pools", *spooled, "full", "overdue_schedule"]


def test_frequent_kind_hides_no_other():
    problems = [Finding("bad", "queues", str(number), kind="no_pool") for number in range(10_000)]
    problems.append(Finding("warn", "queues", "paused", kind="paused"))
    assert [one.text for one in shortlist(problems, 4)] == ["0", "1", "2", "paused"]


def test_long_lists_are_cut(app):
    with app.testing():
        for number in range(30):
            app.echo.options(queue=f"q{number}").enqueue()
        lines = top(app, 80, 24)
        assert "No pool serves" not in connect(app).text("/")
        serve(app.store, "default")
        assert "And 22 more problems." in connect(app).text("/")
    assert ("and 22 more problems" in lines[10], lines[13].split()[0]) == (True, "QUEUE")


@pytest.mark.parametrize(
    ("error", "reason"), [(StoreDenied("no zrange"), "no zrange"), (KeyError("secret"), "KeyError")]
)
def test_failed_check_is_a_problem_and_the_others_still_run(app, monkeypatch, error, reason):
    def fail(queue):
        raise error

    with app.testing():
        serve(app.store, "default")
        app.echo.enqueue()
        app.pause("default")
        monkeypatch.setattr(app.store, "leases", fail)
        for text in (connect(app).text("/"), "\n".join(top(app))):
            assert f"expired leases in queue default failed, so problems may be missing: {reason}." in text
            assert "Queue default is paused" in text


def test_polling_views_do_not_repeat_the_reads(app, monkeypatch):
    calls, clock = Counter(), ManualClock()
    monkeypatch.setattr(snapshot, "SYSTEM", clock)
    monkeypatch.setattr(cache, "monotonic", lambda: 1000.0)
    with app.testing():
        app.echo.enqueue()
        for name in ("leases", "warnings"):
            read = getattr(app.store, name)
            monkeypatch.setattr(app.store, name, lambda *a, f=read, n=name, **k: calls.update([n]) or f(*a, **k))
        poller = snapshot.Poller(app.store, "memory:", 1, lambda: None)
        for _ in range(20):
            clock.advance(poller.poll() * 1000)
        assert calls == {"leases": 2, "warnings": 2}
        calls.clear()
        client = connect(app)
        for _ in range(3):
            assert "No pool is running" in client.get("/", headers={"X-Batchq-Poll": "1"}).text
        assert calls == {"leases": 1, "warnings": 1}


def test_slots_and_completions_are_not_mistaken_for_workers_and_kept_jobs(app):
    with app.testing() as jobs:
        app.echo.enqueue()
        app.limited.enqueue_many([("a",), ("b",)])
        jobs.run_pending()
        worker = {"id": "w", "pid": 1, "state": "busy", "job": None, "running": 1, "rss": 1, "cpu_ms": 1}
        serve(app.store, "default", concurrency=4, workers=[worker], state="running", pid=1, since_ms=1)
        client = connect(app)
        assert "Busy slots 1 / 4" in client.text("/")
        assert "1 of 4 slots in use" in client.text("/workers")
        assert "Completed 1 kept of 3" in client.text("/jobs")
        assert "1 of 4 slots busy" in "".join(top(app))


def test_status_starts_with_the_problems_of_doctor_and_still_succeeds(run, scene):
    worker = {"id": "w", "host": "web-1", "state": "busy", "running": 1}
    serve(scene.store, "default", concurrency=4, workers=[worker])
    scene.pending("a")
    healthy = run("status").ended(0).out
    assert (healthy.startswith("store "), "1 busy (1 of 4 slots in use)" in healthy) == (True, True)
    for number in range(12):
        scene.pending("p", f"q{number}")
    lines = run("status").ended(0).out.splitlines()
    assert (lines[0].startswith("FAIL  No pool serves queue q"), "and 2 more problems" in lines[10]) == (True, True)
    status = run("status", "--json").ended(0).json
    failed = {one["advice"] for one in run("doctor", "--json").ended(1).lines if one["level"] == "bad"}
    assert ({one["advice"] for one in status["problems"]}, status["problem_count"]) == (failed, 12)


@pytest.mark.process
def test_redis_is_a_problem_only_if_it_is_nearly_full_or_can_evict(tmp_path):
    server, settings = Server(flavours()[0]), Settings(spool=str(tmp_path))
    try:
        with closing(open_store(server.url, settings)) as store:
            server.client.config_set("maxmemory-policy", "allkeys-lru")
            assert find(store, settings) == []
            assert any("allkeys-lru" in one.text for one in check_server(store, Settings(url=server.url)))
            server.client.config_set("maxmemory", "1gb")
            assert [(one.level, one.advice) for one in find(store, settings)] == [("bad", "set it to noeviction")]
            server.client.config_set("maxmemory-policy", "noeviction")
            server.client.config_set("maxmemory", 1)
            [full] = find(store, settings)
            assert (full.kind, "refuses enqueues" in full.text) == ("memory", True)
    finally:
        server.stop()


@pytest.mark.gate
def test_doctor_names_the_jobs_that_alone_keep_a_circuit_open(app):
    @app.job(name="load", breaker=Breaker())
    def load(row):
        if row == "bad":
            raise ValueError("invalid row")

    def findings():
        inspection = Inspection.read(app.store, app.settings)
        inspection.is_thorough = True
        return [one for one in open_circuits(inspection, "default") if "already failed" in one.text]

    with app.testing(raises=False, inline=False) as harness:
        bad = [load.enqueue("bad") for _ in range(2)]
        harness.run_pending()
        assert findings() == []
        harness.run_for(6 * 3600)
        [finding] = findings()
        assert all(ref.id in finding.text and ref.id in finding.advice for ref in bad)
        assert all(way in finding.advice for way in ("batchq cancel -q default", "`Dead`", "probes_use_attempts"))
        load.enqueue("good")
        harness.run_pending()
        assert findings() == []


def test_limited_jobs_are_counted_once_and_named_on_each_page(app):
    call = app.job(name="call", rate="1/m", group="acme")(lambda: None)
    with app.testing() as jobs:
        call.enqueue_many([()] * 4)
        jobs.run_pending()
        serve(app.store, "other")
        client = connect(app)
        assert "leave out 3 jobs behind a limit" in client.text("/groups")
        assert client.html("/jobs?state=delayed").count(">limited<") == 3
        jobs.clock.advance(3_600_000)
        serve(app.store, "other")
        assert app.store.stats("default").due == 3
        assert "has 3 jobs waiting" in client.text("/")


def test_workers_page_shows_the_progress_of_a_running_job(app):
    @app.job(result=True)
    def convert():
        job = current_job()
        job.progress(3, 4, "third page")
        job.checkpoint(3)
        worker = {"id": "w", "pid": 1, "state": "busy", "running": 1, "rss": 1, "cpu_ms": 1, "running_ms": 1}
        worker |= {"job": job.id, "queue": job.queue, "handler": job.name}
        serve(app.store, "default", workers=[worker], state="running", pid=1, since_ms=1)
        return connect(app).text("/workers")

    with app.testing(raises=True):
        assert "third page" in convert.enqueue().result()


def test_counts_that_stop_at_a_limit_say_so(app, jobs, monkeypatch):
    monkeypatch.setattr("batchq.admin.checks.queues.MAX_PARKED", 2)
    monkeypatch.setattr("batchq.admin.checks.schedules.MAX_STORED", 2)
    for name in "abc":
        app.enqueue("missing")
        app.save_schedule(app.call("die"), name=name, cron="@yearly", args=["no"])
        app.run_schedule(name)
    jobs.run_pending()
    inspection = Inspection.read(app.store, app.settings)
    inspection.is_thorough = True
    [parked], [failing] = parked_jobs(inspection, "default"), stored_schedules(inspection)
    assert parked.text.startswith("queue default has at least 2 jobs parked")
    assert failing.text == "2 of the first 2 stored schedules are failing, such as a"
