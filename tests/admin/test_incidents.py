"""What the tools say during a bad deployment and an outage."""

import os
import re
from collections import Counter
from types import SimpleNamespace

import pytest

from batchq import App
from batchq.admin.checks import inspection
from batchq.admin.checks.inspection import Inspection
from batchq.admin.checks.queues import failing_attempts, parked_jobs
from batchq.admin.doctor import examine
from batchq.admin.snapshot import Poller
from batchq.cli.status import _Reader
from batchq.core.formats.record import with_fields
from batchq.dashboard import web
from batchq.errors import StoreUnavailable
from batchq.features.history.handlers import Writer
from batchq.job import NewJob, pack_row
from batchq.master.child import Child
from batchq.master.report import workers_of
from batchq.system import scoreboard
from batchq.system.meters import ENDS
from tests.support.dashboard import connect
from tests.support.operations import Q, active, register_worker
from tests.support.servers import free_port


def count(app, release="new", **ends):
    rows = [(("default", "die"), Counter({ENDS.index(end): number for end, number in ends.items()}))]
    for _, write in Writer(app.store, SimpleNamespace(rows=lambda: rows), release).changes():
        write()


def failing(app):
    return [one.text for one in failing_attempts(Inspection.read(app.store, app.settings), "default")]


@pytest.mark.parametrize("ending", ["time passes", "attempts succeed", "jobs are purged"])
def test_queue_is_reported_while_its_latest_attempts_mostly_fail(app, jobs, backend, ending):
    app.die.enqueue("no")
    jobs.run_pending()
    # The period then spans the end of the ring of minutes.
    backend.advance(2 * 61 * 60_000 - app.store.now_ms() % (61 * 60_000) - 90_000)
    count(app, "old", completed=5000)
    backend.advance(60_000)
    count(app, failed=9)
    assert failing(app) == []
    backend.advance(60_000)
    count(app, crashed=1, completed=2)
    assert failing(app) == ["10 of the last 12 attempts in queue default failed, all in die"]
    assert "10 of the last 12 attempts" in connect(app).text("/")
    if ending == "time passes":
        backend.advance(61 * 60_000)
    elif ending == "attempts succeed":
        backend.advance(60_000)
        count(app, completed=10)
    else:
        app.purge(state="dead")
    assert failing(app) == []


def test_parked_celery_task_is_to_be_revoked(app):
    with app.testing() as jobs:
        row = with_fields(pack_row("missing"), {"metadata": {"celery": {"envelope": []}}})
        app.store.enqueue("default", [NewJob("a", row)])
        jobs.run_pending()
        [problem] = parked_jobs(Inspection.read(app.store, app.settings), "default")
    assert ("revoke" in problem.advice, "cancel" in problem.advice) == (True, False)


def test_doctor_does_not_deny_a_pool_during_an_outage(tmp_path):
    url = f"redis://127.0.0.1:{free_port()}/0"
    with App(url, spool=tmp_path / "spool", fallback_ephemeral=True, enqueue_timeout=0.01) as app:
        assert app.enqueue("send").spooled
        down, spooled = (one for one in examine(app, lambda: None) if one.kind)
    assert (down.kind, spooled.level) == ("store_down", "warn")
    assert spooled.text.endswith("has 1 job waiting for the store")


@pytest.mark.parametrize("outage", ["error", "stall"])
def test_no_alarm_before_a_pool_could_have_renewed_its_leases(app, jobs, backend, monkeypatch, outage):
    clock, now_ms = SimpleNamespace(now=100.0), app.store.now_ms

    def read_time():
        if outage == "error":
            raise StoreUnavailable("down")
        clock.now = 114.0
        return now_ms()

    for module in (web, inspection):
        monkeypatch.setattr(module, "monotonic", lambda: clock.now)
    client = connect(app)
    register_worker(app.store)
    active(app.store, "a")
    backend.advance(3_600_000)
    with monkeypatch.context() as patch:
        patch.setattr(app.store, "now_ms", read_time)
        assert 'id="problems"' not in client.get("/").text
    assert 'id="problems"' not in client.html("/")
    clock.now += inspection.RECOVERY_S
    assert re.search("No pool is running .* expired leases", client.text("/"))
    app.store.publish("m", {"id": "m", "queues": [Q]}, 60_000)
    assert "A running pool renews or recovers them" in client.text("/")


def test_top_and_watch_raise_no_alarm_just_after_an_outage(app, jobs, backend, monkeypatch):
    def fail():
        raise StoreUnavailable("down")

    def read():
        for _ in range(3):
            poller.poll()
        return [{one.kind for one in problems} for problems in (poller.snapshot.problems, reader.read().problems)]

    poller, reader = Poller(app.store, "memory:", 1, lambda: None), _Reader(app, None)
    register_worker(app.store)
    active(app.store, "a")
    backend.advance(3_600_000)
    monkeypatch.setattr(inspection, "monotonic", lambda: 100.0)
    assert ["expired_leases" in kinds for kinds in read()] == [True, True]
    with monkeypatch.context() as patch:
        patch.setattr(app.store, "info", fail)
        patch.setattr(app.store, "stats", lambda queue: fail())
        assert read() == [set(), {"store_down"}]
    assert read() == [set(), set()]


def test_worker_that_only_waits_for_the_store_is_not_busy():
    board = scoreboard.Scoreboard(1)
    child = Child(os.getpid(), 0, board.slot(0), 0.0)
    child.slot.say(scoreboard.BUSY, 1)
    assert [workers_of([child], has_outage=down)[0]["state"] for down in (False, True)] == ["busy", "idle"]
    os.close(board.fd)


def test_schedule_is_inactive_once_no_running_master_declares_it():
    app = App()
    app.schedule(app.job(name="report")(lambda: None), name="daily", every=86_400)
    with app.testing() as jobs:
        jobs.run_for("1s")
        for report, state in (({"schedules": ["daily"]}, "active"), ({}, "active"), ({"schedules": []}, "inactive")):
            app.store.publish("master", {"id": "master", **report}, 60_000)
            [found] = app.schedules()
            assert (found.state, found.next_ms is None) == (state, state == "inactive")
