"""The current code continues the data that only 0.3.0 and later write (see `scenario_0_3`)."""

import json
import sqlite3
import threading
import time
from contextlib import closing
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from batchq import ResultCode, State
from tests.support.dependencies import require
from tests.support.waiting import until

from .deployment import V0_3
from .scenario import IMPORT
from .scenario_0_3 import WEBHOOK_URL
from .snapshot import recorded
from .variants import oldest_in_gate

START = ("start", "tasks_0_3:app", "-n", "1", "--sweep", "50ms", "-q")

pytestmark = [
    pytest.mark.parametrize("released", oldest_in_gate(recorded(since=V0_3)), indirect=True),
    pytest.mark.usefixtures("released"),
]


def test_groups_continue_their_turns(app, deployment):
    deployment.env["NO_PREFETCH"] = "1"
    app.enqueue("record", ["initech-3"], queue="groups", group="initech")
    app.enqueue("record", ["umbrella-1"], queue="groups", group="umbrella")
    app.resume("groups")
    deployment.cli(*START, "groups", "--burst")
    assert deployment.runs() == [
        *("acme-1", "acme-2", "initech-1", "plain-1", "umbrella-1"),
        *("acme-3", "acme-4", "acme-5", "initech-2", "plain-2"),
        *("acme-6", "initech-3", "minor"),
    ]


def test_halted_sequence_resumes_in_order(app, deployment):
    deployment.cli(*START, "sequences", "--burst")
    assert deployment.runs() == ["order-1", "order-2"]
    [halted] = deployment.json("groups", "-q", "sequences")[0]["halted"]
    assert (halted["sequence"], halted["id"]) == ("ledger", "ledger-1")

    app.enqueue("record", ["ledger-5"], queue="sequences", sequence="ledger", priority=9)
    assert app.requeue("ledger-1") is ResultCode.OK
    deployment.cli(*START, "sequences", "--burst")
    assert deployment.runs()[2:] == [f"ledger-{number}" for number in range(1, 6)]
    assert list(app.jobs(queue="sequences")) == []


def test_runs_are_found_and_later_attempts_join_them(app, deployment):
    for text in ("4711", "INV-4711", "billing customer"):
        assert [run.job_id for run in app.runs(text, queue="history")] == ["billed"]
    [billed] = app.runs(handler="invoice", group="acme", since=2 * 3600, until=1800)
    assert (billed.args, billed.result, billed.sequence) == (["billed", 4711], {"total": 12.5}, "billing")
    assert (billed.logs, billed.details) == (("Billing customer 4711",), {"invoice": "INV-4711"})
    failed = {run.job_id: (run.outcome, run.error) for run in app.runs(queue="history", outcome="failed")}
    assert failed == {"unpaid": ("retried", "first attempt"), "refused": ("dead", "rejected")}

    deployment.cli(*START, "history", "--burst")
    assert [(run.attempt, run.outcome) for run in app.runs(job_id="unpaid")] == [(2, "completed"), (1, "retried")]
    assert app.runs(job_id="billed") == [billed]


def test_failed_rows_of_an_import_are_listed_and_corrected(released, app, deployment):
    imported = app.get_import(released["imports"]["orders.csv"]["id"])
    rows = list(imported.failed().rows)
    assert [(int(line), *cells) for line, _, _, *cells in rows] == [
        (3, "bo", "many"),
        (4, "cy", "-3"),
        (6, "ed", "5", "extra"),
    ]
    assert ["many" in rows[0][1], "negative amount" in rows[1][1]] == [True, True]

    table = deployment.folder / "failed.csv"
    deployment.cli("imports", imported.id, "--failed", table)
    text = table.read_text(encoding="utf-8")
    for wrong, right in (('"many"', '"2"'), ('"-3"', '"3"'), (',"extra"', "")):
        text = text.replace(wrong, right)
    table.write_text(text, encoding="utf-8")
    deployment.cli("import", table, "--job", "load", "-q", "orders")
    deployment.cli(*START, "orders", "--burst")

    assert sorted(deployment.runs()) == ["bo: 2", "cy: 3", "ed: 5"]
    stats = imported.progress()
    assert (stats.state, stats.rows, stats.completed, stats.failed) == ("finished", 5, 5, 0)
    assert sorted(int(row[-1]) for row in imported.results().rows) == [1, 2, 3, 4, 5]


@pytest.mark.gate
def test_resumed_import_keeps_its_record(released, app, deployment):
    imported = app.get_import(released["imports"]["rows"]["id"])
    assert imported.progress().state == "stopped"
    deployment.cli(*IMPORT)
    stats = imported.progress()
    assert (stats.state, stats.rows, stats.completed, stats.waiting) == ("waiting", 500, 480, 20)


def test_outbox_rows_are_relayed_once_and_in_order(deployment):
    require("sqlalchemy")

    def count_rows():
        with closing(sqlite3.connect(deployment.folder / "shop.db")) as db:
            return db.execute("SELECT COUNT(*) FROM batchq_outbox").fetchone()[0]

    assert count_rows() == 4
    deployment.cli("start", "outbox_tasks:app", "-n", "1", "-q", "outbox", "--burst")
    assert deployment.runs() == ["unsent-1", "unsent-2", "unsent-3"]
    assert count_rows() == 0


def test_named_limit_still_applies_and_job_gives_up_on_its_circuit(app, deployment):
    for label in ("acme-third", "initech-first"):
        app.enqueue("daily", [label], queue="named")
    with deployment.running(*START, "named"):
        until(
            lambda: app.get("impatient").state is State.DEAD and deployment.runs(), "one job gives up and another runs"
        )
        until(lambda: sum(gate.waiting for gate in app.limits("named")) == 2, "two jobs wait at their limit")
    assert app.get("impatient").reason == "circuit_open"
    assert deployment.runs() == ["initech-first"]


def test_older_debounced_call_does_not_run(deployment):
    for label, key in (("older", "edited"), ("other", "unused")):
        line = {"job": "record", "queue": "debounced", "args": [label], "unique": key, "debounce": 1}
        (deployment.spool / "inbox/new" / label).write_text(
            json.dumps(line | {"since": int(time.time() - 7200) * 1000})
        )
    deployment.cli(*START, "debounced", "--burst")
    assert deployment.runs() == ["other"]


def test_interrupted_on_dead_call_is_repeated(deployment):
    with deployment.running(*START, "hooks", "--lease", "3s"):
        until(deployment.runs, "the hook runs")
    assert deployment.runs() == ["on_dead-hooked"]


def test_failing_schedule_recovers(deployment):
    def outcomes():
        [schedule] = deployment.json("schedules", "-q", "outcomes")
        return schedule["failing"], [run["outcome"] for run in schedule["outcomes"]]

    assert outcomes() == (True, ["retried"])
    # This app lacks the schedule, so no new tick can add an outcome.
    deployment.cli("start", "tasks:app", "-n", "1", "-q", "outcomes", "--burst")
    assert outcomes() == (False, ["completed"])


def test_workflow_keeps_its_idempotency_key(released, app, deployment):
    with app.workflow("again", idempotency_key="once") as flow:
        flow.add(app.call("record").options(queue="keyed"), "again")
    assert flow.id == released["workflows"]["keyed"]["id"]
    deployment.cli(*START, "keyed", "--burst")
    assert (flow.wait(0).state, deployment.runs()) == ("completed", ["keyed"])


def test_jobs_of_an_abandoned_map_are_deleted(app, deployment):
    assert len(list(app.jobs(queue="mapped"))) == 2
    app.pause("mapped")
    with deployment.running(*START, "mapped"):
        until(lambda: not list(app.jobs(queue="mapped")), "the map's jobs are deleted")
    assert deployment.runs() == []


def test_webhooks_are_delivered_in_order(app, deployment):
    received = []

    class Proxy(BaseHTTPRequestHandler):
        def do_POST(self):
            received.append((self.path, self.rfile.read(int(self.headers["content-length"]))))
            self.send_response(204)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Proxy) as proxy:
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        deployment.env["WEBHOOK_PROXY"] = f"http://127.0.0.1:{proxy.server_port}"
        try:
            deployment.cli("start", "webhook_tasks:app", "-n", "1", "--concurrency", "2", "-q", "webhooks", "--burst")
        finally:
            proxy.shutdown()
    assert received == [(WEBHOOK_URL, b"\xff\x00bytes"), (WEBHOOK_URL, b'{"paid":true}')]
    assert [run.details["event_id"] for run in app.runs(queue="webhooks")] == ["event-2", "event-1"]


def test_celery_tasks_run(deployment):
    require("celery")
    deployment.cli("start", "celery_tasks:app", "-n", "1", "-q", "celery", "--burst")
    assert sorted(deployment.runs()) == ["(1,) + (2,)", "1 + 2", "3 + 10"]
