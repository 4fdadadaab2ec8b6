"""Pools and producers of the last release and of the current code share one Redis."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

import batchq
from batchq.features.workflows.keys import key_record
from tests.support.servers import flavours
from tests.support.waiting import until

pytestmark = [pytest.mark.process, pytest.mark.parametrize("server", flavours(), indirect=True)]

START = ("start", "tasks:app", "-n", "1", "--sweep", "50ms", "-q", "default,added")
SLOW = """
import pathlib, time
from batchq import App
app = App()
@app.job(name="wait")
def wait():
    pathlib.Path("began").touch()
    time.sleep(600)
"""
#: Enqueues one round of work, and prints the id of its workflow.
PRODUCE = """
import sys
from tasks import app, limited, record, spread
name, shared = sys.argv[1:]
for number in range(10):
    record.enqueue(f"{name}-plain-{number}")
    limited.enqueue(f"{name}-limited-{number}")
    record.options(unique=f"unique-{shared}").enqueue(f"{name}-unique")
    record.options(unique=f"debounced-{shared}", debounce=0.2).enqueue(f"{name}-debounced-{number}")
with app.batch(name, on_success="report"):
    record.enqueue_many((f"{name}-batch-{number}",) for number in range(10))
with app.workflow(name) as flow:
    added = flow.add(spread, f"{name}-added", 3).after(flow.add(record, f"{name}-first"))
    flow.add(record, f"{name}-last", added)
print(flow.id)
"""
#: For each number, enqueues a job in each of two groups and one in a sequence, where priorities must not matter.
PRODUCE_ORDERED = """
import sys
from tasks import record
for group in "ab":
    record.options(group=group).enqueue_many((f"{group}-{number}",) for number in sys.argv[1:])
for number in sys.argv[1:]:
    record.options(sequence="ledger", priority=int(number)).enqueue(f"entry-{number}")
"""


def labels(name):
    """Return the jobs of a round, except the unique and debounced ones."""
    numbered = [f"{kind}-{number}" for kind in ("plain", "limited", "batch") for number in range(10)]
    steps = ["first", "added-0", "added-1", "added-2", "last"]
    return [f"{name}: 10 of 10", *(f"{name}-{label}" for label in numbered + steps)]


@pytest.mark.gate
def test_both_versions_produce_and_run_every_kind_of_job(deployment, previous, app):
    def produce(host, name, shared):
        return app.get_workflow(host.python("-c", PRODUCE, name, shared).strip())

    def runs():
        return deployment.runs() + previous.runs()

    # Each version alone runs the jobs of both. Only the first unique call and the last debounced call run.
    expected, flows = [], []
    for pool, other, first, second in ((previous, deployment, "a", "b"), (deployment, previous, "c", "d")):
        flows += [produce(other, first, first), produce(pool, second, first)]
        pool.cli(*START, "--burst")
        expected += [*labels(first), *labels(second), f"{first}-unique", f"{second}-debounced-9"]
        assert sorted(runs()) == sorted(expected)

    app.pause("default")
    with previous.running(*START), deployment.running(*START):
        flows += [produce(previous, "e", "e"), produce(deployment, "f", "e")]
        expected += [*labels("e"), *labels("f"), "e-unique", "f-debounced-9"]
        until(lambda: len({worker["pid"] for worker in app.stats()["workers"]}) == 2, "both pools have a worker")
        app.resume("default")
        until(
            lambda: len(runs()) >= len(expected) and all(flow.progress().finished for flow in flows),
            "all jobs and workflows run",
        )
        until(lambda: not list(app.jobs()), "no job is left")
    assert sorted(runs()) == sorted(expected)
    assert [flow.step(2).result(0) for flow in flows] == [[0, 1, 2]] * 6
    assert not any(gate.busy or gate.waiting for gate in app.limits("default"))
    for host in (previous, deployment):
        queues = json.loads(host.cli("status", "--json"))["queues"].values()
        # A step that only adds steps records no label.
        assert sum(queue["totals"]["completed"] for queue in queues) == len(expected) + len(flows)


def test_both_versions_share_groups_sequences_and_the_history(deployment, previous, app):
    for pool, other in ((previous, deployment), (deployment, previous)):
        pool.env["NO_PREFETCH"] = "1"
        other.python("-c", PRODUCE_ORDERED, "1", "2")
        pool.python("-c", PRODUCE_ORDERED, "3", "4")
        pool.cli(*START, "--burst")
        assert [label for label in pool.runs() if "entry" in label] == ["entry-1", "entry-2", "entry-3", "entry-4"]
        assert [label for label in pool.runs() if "entry" not in label] == [
            "a-1",
            "b-1",
            "a-2",
            "b-2",
            "a-3",
            "b-3",
            "a-4",
            "b-4",
        ]
    assert list(app.jobs()) == []
    for host in (previous, deployment):
        assert sorted(run["args"][0] for run in host.json("runs")) == sorted(previous.runs() + deployment.runs())


def test_step_that_failed_on_a_previous_worker_is_retried_with_the_same_key(deployment, previous, app):
    start = ("start", "tasks_0_4:app", "-n", "1", "-q", "durable", "--burst=ready")
    ref = app.enqueue("ship", ["parcel"], queue="durable")
    (previous.folder / "hold").touch()
    previous.cli(*start)
    app.run_now(ref.id, queue="durable")
    deployment.cli(*start)
    failed, retried = ((host.folder / "step_keys.log").read_text().splitlines()[-1] for host in (previous, deployment))
    assert failed == retried


def test_both_versions_run_the_same_schedules(deployment, previous, app, server):
    def ticks():
        return [job for job in app.jobs(queue="ticks") if job.args == ["paused"]]

    idle = ("start", "scheduled:app", "-n", "1", "-q", "idle")
    with previous.running(*idle), deployment.running(*idle):
        until(lambda: len({worker["pid"] for worker in app.stats()["workers"]}) == 2, "both pools have a worker")
        before = len(ticks())
        until(lambda: len(ticks()) >= before + 10, "ten more ticks are enqueued")
        previous.cli("schedules", "pause", "paused")
        for host in (previous, deployment):
            paused, single = host.json("schedules")
            assert (paused["state"], paused["runs"], single["runs"]) == ("paused", len(ticks()), 1)
    rows = server.client.hmget(f"{deployment.prefix}:{{ticks}}:rows", [job.id for job in ticks()])
    assert len({json.loads(row)["tick"] for row in rows}) == len(rows)


def test_previous_pool_finishes_a_workflow_and_keeps_its_key(previous, app):
    def submit():
        with app.workflow(idempotency_key="once") as flow:
            flow.add("record", "last", flow.add("spread", "added", 2))
        return flow

    flow = submit()
    assert [one["id"] for one in previous.json("workflows")] == [submit().id] == [flow.id]
    key = key_record(app.store, "default", "once")
    key.header()
    key.commit(due_in_ms=0)
    previous.cli(*START, "--burst")
    assert flow.step(1).result(0) == [0, 1]
    assert submit().id == flow.id


def test_previous_master_refuses_to_reload_into_the_current_code(previous, app):
    previous.env["BATCHQ_PID_FILE"] = str(previous.folder / "master.pid")
    with previous.running(*START):
        app.enqueue("record", ["before"], result=True).result(60)
        previous.install(Path(batchq.__file__).parent)
        with pytest.raises(AssertionError, match="requires a restart"):
            previous.cli("reload")
        app.enqueue("record", ["after"], result=True).result(60)


@pytest.mark.parametrize("pid_file", [(), ("--pid-file", "master.pid")], ids=["store", "pid_file"])
def test_stop_counts_the_jobs_that_a_previous_master_interrupted(previous, app, pid_file):
    (previous.folder / "slow.py").write_text(SLOW)
    app.enqueue("wait")
    with previous.running("start", "slow:app", "-n", "1", *pid_file):
        until(lambda: (previous.folder / "began").exists() and app.store.masters(), "the job runs")
        previous.use_current_code()
        command = [sys.executable, "-m", "batchq", "stop", "--now", *pid_file]
        done = subprocess.run(command, cwd=previous.folder, env=previous.env, capture_output=True, text=True)
    assert "the stop interrupted 1 running job" in done.stderr
