"""Rows that wait in the outbox are visible without a pool."""

import json
import selectors
import sys
import threading
import types
import urllib.request
from contextlib import closing
from unittest import mock

import pytest

from batchq.cli import main
from batchq.cli.metrics import _Server
from batchq.errors import AppError
from batchq.features.outbox import queries, sources
from tests.support.dependencies import require
from tests.support.waiting import DEADLINE_S

pytestmark = pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)


@pytest.fixture
def command(shop, monkeypatch, capsys):
    """Run a command with the store's URL in the environment, so that it needs the app only for its outbox."""
    monkeypatch.setitem(sys.modules, "outbox_shop", types.SimpleNamespace(app=shop.app))
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr("batchq.cli.outbox.SLOW_S", DEADLINE_S)
    for name, value in (
        ("APP", "outbox_shop:app"),
        ("URL", shop.app.settings.url),
        ("PREFIX", shop.app.settings.prefix),
    ):
        monkeypatch.setenv(f"BATCHQ_{name}", value)

    def run(*args):
        assert main(args) == 0
        return capsys.readouterr().out

    return run


def backlogs(text):
    lines = [line.split('"') for line in text.splitlines() if line.startswith("batchq_queue_backlog")]
    return {queue: float(value[1:]) for _, queue, value in lines}


def test_status_shows_waiting_rows_and_a_table_that_cannot_be_read(shop, command):
    shop.commit_and_die(1, 2)
    assert "shop.db  2 waiting (the oldest for " in command("status")
    [outbox] = json.loads(command("status", "--json"))["outbox"]
    assert (outbox["queues"], outbox["failed"], outbox["error"]) == ({"default": 2}, 0, None)
    shop.table.drop(shop.engine)
    assert "cannot be read: OperationalError" in command("status")


def test_metrics_count_waiting_rows_in_the_backlog_of_their_queue(shop, command):
    require("prometheus_client")
    shop.commit(1)
    shop.commit(1, queue="paused")
    shop.app.pause("paused")
    for queue in ("default", "new", "paused"):
        shop.commit_and_die(2, queue=queue)
    text = command("metrics")
    assert backlogs(text) == {"default": 2, "new": 1, "paused": 0}
    assert 'shop.db",state="waiting"} 3.0' in text
    assert backlogs(command("metrics", "-q", "new")) == {"new": 1}


def test_the_metrics_server_reads_the_outbox(shop, monkeypatch):
    require("prometheus_client")
    shop.commit_and_die(1)
    pages = []
    with selectors.DefaultSelector() as selector, closing(_Server(("127.0.0.1", 0), selector, shop.app, ())) as server:

        def scrape():
            with urllib.request.urlopen(f"http://127.0.0.1:{server.port}/metrics", timeout=DEADLINE_S) as response:
                pages.append(response.read().decode())

        scraper = threading.Thread(target=scrape)
        scraper.start()
        while scraper.is_alive():
            for key, mask in selector.select(0.01):
                key.data(mask)
            server.run()
    assert backlogs(pages[0]) == {"default": 1}


def test_a_database_that_hangs_is_reported_and_gets_one_query(shop):
    release = threading.Event()
    with mock.patch.object(queries, "start_query", wraps=queries.start_query) as start:
        with mock.patch.object(queries, "_read", side_effect=lambda table: release.wait()):
            errors = [queries.read_outboxes(shop.app.producer, 0.1)[0].error for _ in range(2)]
        release.set()
    assert (start.call_count, all("no answer" in error for error in errors)) == (1, True)


@pytest.mark.parametrize("name", ["status", "metrics"])
@pytest.mark.parametrize("problem", ["hangs", "fails", "has a wrong outbox"])
def test_a_command_works_without_the_app(shop, command, monkeypatch, name, problem):
    require("prometheus_client")
    release, warnings = threading.Event(), []

    def load_app(spec):
        if problem == "hangs":
            assert release.wait(DEADLINE_S)
        if problem != "has a wrong outbox":
            raise AppError("no database")
        monkeypatch.setitem(sources, shop.app.producer, lambda: 1 / 0)
        return shop.app

    shop.commit(1)
    monkeypatch.setattr("batchq.cli.outbox.load_app", load_app)
    monkeypatch.setattr("batchq.cli.outbox.say", warnings.append)
    monkeypatch.setattr("batchq.cli.outbox.TIMEOUT_S", 0.01 if problem == "hangs" else 60)
    monkeypatch.setattr("batchq.cli.outbox.SLOW_S", 0)
    assert "default" in command(name)
    release.set()
    assert ["is not read" in line for line in warnings] == [True]


def test_an_app_that_needs_the_main_thread_is_imported(shop, command, monkeypatch, tmp_path):
    source = "import signal\nsignal.signal(signal.SIGINT, signal.getsignal(signal.SIGINT))\nfrom outbox_shop import app"
    (tmp_path / "outbox_signals.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("BATCHQ_APP", "outbox_signals:app")
    shop.commit_and_die(1)
    assert "1 waiting" in command("status")
    del sys.modules["outbox_signals"]


def test_status_shows_the_queues_during_a_slow_import_and_the_outbox_after_it(shop, command, monkeypatch):
    printed = threading.Event()

    def load_app(spec):
        assert printed.wait(DEADLINE_S)
        return shop.app

    shop.commit(1)
    shop.commit_and_die(2, 3)
    shop.execute(shop.table.update().values(created_ms=1))
    monkeypatch.setattr("batchq.cli.outbox.load_app", load_app)
    monkeypatch.setattr("batchq.cli.outbox.SLOW_S", 0)
    monkeypatch.setattr("batchq.cli.status.flush", printed.set)
    before, after = command("status").split("PENDING")
    assert "outbox of" not in before
    assert after.count("shop.db has 2 jobs waiting") == after.count("shop.db  2 waiting") == 1


def test_the_overview_and_status_start_with_a_stuck_outbox(shop, command, monkeypatch):
    require("starlette", "jinja2")
    from starlette.testclient import TestClient

    from batchq.dashboard import Dashboard

    client = TestClient(Dashboard(shop.app, auth=lambda request: "operator"), base_url="http://localhost")
    shop.commit_and_die(1, 2)
    assert "The outbox" not in client.get("/").text
    shop.execute(shop.table.update().values(created_ms=1))
    for output in (client.get("/").text, command("status").splitlines()[0]):
        assert "shop.db has 2 jobs waiting, the oldest for" in output
        assert "the store is up" in output
    assert client.get("/overview.json").json()["outbox"][0]["waiting"] == 2
