"""The start and the latest log lines of a running job."""

from dataclasses import replace

import pytest

from batchq import App
from batchq.core.formats.checkpoint import pack_checkpoint
from batchq.core.reporting.places import Place, Share
from batchq.features.history.running import running_attempt
from batchq.job import Released
from tests.support.dashboard import connect
from tests.support.pools import on_spool
from tests.support.waiting import until

APP = """
import asyncio
from batchq.master.tasks import maintenance
from batchq.worker import live_logs
live_logs.INTERVAL_S = maintenance.PUBLISH_S = 0.1

async def work(text):
    if text:
        print(text)
    while not os.path.exists("done"):
        await asyncio.sleep(0.02)

talks = app.job(name="talks")(work)
private = app.job(name="private", history="minimal")(work)
"""


@pytest.mark.slow_variants("options1")
@on_spool
@pytest.mark.parametrize("options", [("-n", "3"), ("-n", "1", "-c", "3")])
def test_pool_reports_the_start_and_log_of_long_jobs(rig, options):
    rig.app(APP)
    before_ms = rig.store.now_ms()
    rig.start(*options)
    ids = [rig.enqueue("private", "secret"), rig.enqueue("talks", ""), rig.enqueue("talks", "https://a:b@c page 7")]

    def attempts():
        found = [running_attempt(rig.store, rig.store.get("default", one)) for one in ids]
        return all(one and (one.running_ms or 0) > 300 for one in found) and found[-1].logs and found

    found = until(attempts, "the jobs are reported")
    assert [one.logs for one in found] == [(), (), ("https://***@c page 7",)]
    assert all(before_ms <= one.started_ms <= rig.store.now_ms() for one in found)
    assert rig.store.checkpoints("default", ids[:2]) == [b"", b""]
    assert rig.store.masters()[0]["history"]["minimal"] == ["private"]
    (rig.folder / "done").touch()


def report(store, worker, claim):
    job, now_ms = store.get("default", claim.id), store.now_ms()
    store.checkpoint("default", worker, claim, 1, pack_checkpoint(job.enqueued_ms, b"null", None, ["page 7"]))
    call = {"queue": "default", "job": claim.id, "token": claim.token, "batch": False, "running_ms": 3_600_000}
    store.publish("m", {"at_ms": now_ms, "workers": [{"id": worker, "calls": [call]}]}, 60_000)


def test_show_describes_only_the_current_attempt(run, scene):
    worker, claim = scene.active("j")
    report(scene.store, worker, claim)
    out = run("show", "j").ended(0).out
    assert "attempt 1: running for 1h" in out
    assert "page 7" in out
    scene.store.acknowledge("default", worker, [Released(claim)])
    scene.store.claim("default", worker, 1, 0)
    running = run("show", "j", "--json").ended(0).json["running"]
    assert running == {"started_ms": None, "running_ms": None, "logs": [], "place": None}


def test_job_page_hides_the_log_if_the_hook_redacts_the_job():
    app = App("memory:")
    with app.testing():
        app.enqueue("convert", ["card"])
        app.store.register("default", "w", 60_000)
        [claim] = app.store.claim("default", "w", 1, 0).claims
        report(app.store, "w", claim)
        for hook, is_shown in ((None, True), (lambda job: replace(job, args=[]), False)):
            with connect(app, redact=hook) as client:
                text = client.text(f"/job?id={claim.id}")
                assert "Running for 1h" in text
                assert ("page 7" in text) == ("page 7" in client.get(f"/job.json?id={claim.id}").text) == is_shown


PLACE = Place(
    ("resize (images.py:41)", "<b>convert (images.py:18)"),
    "PIL.Image.resize",
    (Share(81, "resize (images.py:41)"), Share(19, "save (images.py:57)")),
)


def report_place(store, worker, claim, place):
    call = {"queue": "default", "job": claim.id, "token": claim.token, "batch": False, "running_ms": 9000}
    call["place"] = place
    own = call | {"id": worker, "pid": 7, "state": "busy", "handler": "convert", "running": 1, "calls": [call]}
    master = {"id": "m", "host": "web-2", "pid": 6, "state": "running", "queues": ["default"], "since_ms": 1}
    store.publish("m", master | {"at_ms": store.now_ms(), "workers": [own | {"rss": 1, "cpu_ms": 1}]}, 60_000)


def test_commands_show_the_place(run, scene):
    worker, claim = scene.active("j")
    report_place(scene.store, worker, claim, PLACE.as_dict())
    assert run("show", "j").ended(0).out.splitlines()[-2:] == [
        "  now in   resize (images.py:41) < <b>convert (images.py:18), inside PIL.Image.resize",
        "  time     81% resize (images.py:41), 19% save (images.py:57)",
    ]
    assert Place.of(run("show", "j", "--json").ended(0).json["running"]) == PLACE
    assert "resize (images.py:41)" in run("workers").ended(0).out

    report_place(scene.store, worker, claim, PLACE._replace(gil_held_ms=5000).as_dict())
    assert "GIL for at least 5s\n  last in  resize" in run("show", "j").ended(0).out
    report_place(scene.store, worker, claim, {"calls": 7})
    assert "running for" in run("show", "j").ended(0).out.splitlines()[-1]


@pytest.mark.parametrize("hook", [None, lambda job: job], ids=["plain", "redacted"])
def test_pages_show_the_place_unless_there_is_a_redact_hook(hook):
    app = App("memory:")
    with app.testing():
        app.enqueue("convert", ["card"])
        app.store.register("default", "w", 60_000)
        [claim] = app.store.claim("default", "w", 1, 0).claims
        report_place(app.store, "w", claim, PLACE.as_dict())
        with connect(app, redact=hook) as client:
            for page in (f"/job?id={claim.id}", "/workers"):
                html = client.html(page)
                assert ('<progress value="81" max="100"' in html, "&lt;b&gt;convert" in html) == (not hook, not hook)
            for page in (f"/job.json?id={claim.id}", "/workers.json", "/overview.json"):
                assert ("images.py" in client.get(page).text) == (not hook)
