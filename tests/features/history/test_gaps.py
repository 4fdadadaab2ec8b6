"""The command line and the dashboard say how far back the history reaches."""

import json

import pytest

from batchq import App, Retry
from batchq.job import Completed
from tests.support.dashboard import connect
from tests.support.operations import DAY_MS, chunk_of

NOTE = "history of completed runs of send in queue default reaches back only to"


def test_commands_mention_limits_only_if_runs_were_dropped(run, scene):
    worker, claim = scene.active("old")
    outcomes, at_ms = [Completed(claim)], scene.store.now_ms() - 8 * DAY_MS
    scene.store.acknowledge("default", worker, outcomes, runs=[chunk_of(outcomes, at_ms, "send")])
    assert "reaches back" not in run("runs", "--search", "4711").ended(0).err
    scene.store.monitor().trim_runs("default")
    assert NOTE in run("runs", "--search", "4711", "--since", "9d").ended(0).err
    assert "reaches back" not in run("runs", "--search", "4711", "--since", "2d").ended(0).err
    assert NOTE in run("show", "old").ended(1).err
    gap = json.loads(run("runs", "--gaps", "--json").ended(0).out)
    assert gap == {"queue": "default", "handler": "send", "kind": "completed", "until_ms": at_ms}


@pytest.mark.gate
def test_pages_mention_limits_only_if_runs_were_dropped():
    app = App("memory:")

    @app.job(name="send", max_attempts=3)
    def send(fails):
        if fails:
            raise Retry(after=30 * 86400)

    with app.testing() as harness, connect(app) as client:
        done, failed = send.enqueue(False), send.enqueue(True)
        harness.run_pending()
        assert "reaches back" not in client.text("/runs") + client.text(f"/job?id={failed.id}")
        harness.advance(8 * 86400)
        app.store.monitor().trim_runs("default")
        assert NOTE in client.text("/runs?search=4711")
        assert NOTE in client.text("/search?search=4711")
        assert NOTE in client.get(f"/job?id={done.id}").text
        assert "history of failed and other runs of send" in client.text(f"/job?id={failed.id}")
        assert "reaches back" not in client.text("/runs?since=2d") + client.text(f"/job?id={send.enqueue(False).id}")
        assert [gap.kind for gap in app.runs(outcome="completed").gaps] == ["completed"]
