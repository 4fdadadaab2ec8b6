"""Write the data that needs 0.5.0 or later. It has snapshots of its own, so that other tests need not restore it."""

import json
import os
import subprocess
from pathlib import Path
from unittest.mock import patch

import batchq
from tests.support.waiting import until

from .deployment import Deployment, enqueue
from .scenario_0_4 import read_step_keys

START = ("start", "tasks_0_5:app", "-n", "1", "--sweep", "50ms", "-q")
START_TAGGED = ("start", "tagged_tasks:app", "-n", "1", "--sweep", "50ms", "-q", "tagged")
#: The items of a map. A function of the standard library has the same fingerprint in every version of Python.
COMMANDS = [f"echo {name} >> runs.log; echo {name.upper()}" for name in ("ann", "bo", "ann", "cy")]
#: The rows that an interrupted import adds. They do not fit one chunk.
NEW_ROWS = [f"{number},1" for number in range(490)]
HARNESS = """
from pathlib import Path
from tasks_0_5 import app, order
with app.testing() as harness:
    ref = order.enqueue("harness")
    harness.run_pending()
    Path("harness.json").write_text(harness.snapshot(ref.id))
"""


def drain(deployment, queues, **variables):
    with patch.dict(deployment.env, variables):
        deployment.cli(*START, queues, "--burst=ready")


def list_jobs(app, status):
    return sorted(job.args[0] for job in app.jobs(selection=batchq.Selection(status=status)))


def import_command(deployment, name, rows):
    """Write an export, and return the command that imports it."""
    (deployment.folder / f"{name}.csv").write_text("\n".join(["label,amount", *rows, ""]))
    options = ("--job", "stock", "-q", name, "--types", "amount:int", "--state-dir", "queue.corrections")
    return ("import", f"{name}.csv", "--name", name, *options)


def write_tagged_values(deployment):
    from tagged_tasks import app, echo, make_values

    enqueue(app, "echo", "completed", make_values())
    enqueue(app, "replay_values", "stepped")
    with app.workflow() as flow:
        flow.add(echo.options(delay=600), "second", flow.add(echo, "first", make_values()))
    with deployment.running(*START_TAGGED) as master:
        until(lambda: app.steps("stepped").steps[-1:] and app.steps("stepped").steps[-1].label == "nap", "the nap")
        until(lambda: app.get(flow.step(1).id), "the workflow's second job is enqueued")
        master.terminate()
        master.wait(60)
    enqueue(app, "echo", "parked-blob", make_values())
    with patch.dict(deployment.env):
        del deployment.env["BATCHQ_BLOBS"]
        deployment.cli(*START_TAGGED, "--burst=ready")
    assert app.get("parked-blob").forgiven
    echo.options(job_id="pending").enqueue("pending", values=make_values())
    return flow.id


def write_compensations(app, deployment):
    """Leave jobs before their compensation, and at each kind of interruption within it."""
    faults = {"waiting": "wait", "retrying": "retry", "failed": "dead", "crashed": "crash", "unnoticed": None}
    for label, fault in (*faults.items(), ("uncancelled", None)):
        enqueue(app, "book", label, fault)
    enqueue(app, "book", "declined", "decline", max_attempts=1)
    trips = {"gather": None, "gather-retrying": "retry", "gather-crashed": "crash", "gather-unnoticed": None}
    for label, fault in trips.items():
        enqueue(app, "trip", label, fault)
    app.enqueue("trip", ["group"], {"as_group": True}, job_id="group")
    drain(deployment, "undo")
    for label in ("waiting", "retrying", "failed", "gather", "gather-retrying", "group"):
        app.cancel(label)
    drain(deployment, "undo")

    for label in ("crashed", "gather-crashed"):
        app.cancel(label)
    with deployment.running(*START, "undo", "-n", "2"):
        for step in ("crashed-release", "gather-crashed-car-release"):
            until(Path(f"{step}.started").exists, f"{step} starts")
        until(
            lambda: {"release flight", "settle hotel"} <= {step.label for step in app.steps("gather-crashed").steps},
            "the other tasks compensate",
        )
    for label in ("unnoticed", "gather-unnoticed"):
        app.cancel(label)


def write_children(app, deployment):
    """Kill a pool while children run, and after one has ended without the master telling its parent."""

    def has_received(parent, count):
        return sum(step.key.kind == "wait" and step.state != "waiting" for step in app.steps(parent).steps) == count

    enqueue(app, "gather_children", "gathering", ["completed", "dead", "running", "unreported", "sleeping", "pending"])
    enqueue(app, "chain_children", "chain", ["completed", "running", "completed"])
    for label in ("to-cancel", "called-off"):
        enqueue(app, "gather_children", label, ["sleeping", "unserved"])
    with deployment.running(*START, "parents,children", "-n", "4") as master:
        for label in ("gathering-running", "gathering-unreported", "chain-1"):
            until(Path(f"{label}.started").exists, f"{label} starts")
        until(lambda: has_received("gathering", 2), "the parent receives the ends of two children")
        until(
            lambda: (
                [job.state.value for job in app.jobs(queue="children") if job.job == "durable_child"] == ["delayed"] * 3
                and {job.state.value for job in app.jobs(queue="parents")} == {"delayed"}
            ),
            "the parents and the durable children are suspended",
        )
        master.suspend()
        Path("gathering-unreported").touch()
        until(lambda: all(job.args[-1] != "unreported" for job in app.jobs(queue="children")), "the child ends")
    app.cancel("called-off")


def write_continued_jobs(app, deployment):
    """Leave a job in its third run, one in a retry of its second, and one between two runs with a signal."""

    def start(label, *values):
        ref = enqueue(app, "tally", label, [])
        for value in values:
            ref.signal("add", value, idempotency_key=f"key-{value}")

    start("counting", 1, 2)
    start("stalled", "fail")
    with deployment.running(*START, "continued") as master:
        until(
            lambda: "counting-open-2" in deployment.runs() and "counting" in list_jobs(app, "waiting"), "the third run"
        )
        until(lambda: app.get("stalled").errors, "the second run fails")
        start("between", "pause", 5)
        until(lambda: app.get("between").args[1], "the job continues as new")
        master.terminate()
        master.wait(60)


def write_parked_jobs(app, deployment):
    for label in ("parked", "parked-cancelled"):
        enqueue(app, "order", label)
    enqueue(app, "review", "unpatched")
    enqueue(app, "order", "ended").signal("approval", "yes", idempotency_key="once")
    drain(deployment, "parked", CODE="first")
    enqueue(app, "review", "patched")
    app.ref("parked").signal("approval", "yes")
    app.cancel("parked-cancelled")
    drain(deployment, "parked", CODE="unfit")


def write_costs(app, deployment):
    """Spend 60 of each key's 100 tokens, and leave a job that needs more than the rest."""
    for label, cost in (("acme-1", 60), ("initech-1", 60), ("initech-2", 70)):
        enqueue(app, "prompt", label, cost)
    with deployment.running(*START, "costs") as master:
        until(lambda: len(list(app.jobs(queue="costs"))) == 1, "two jobs end")
        until(lambda: any(limiter.waiting for limiter in app.limits("costs")), "a job waits at its limit")
        master.terminate()
        master.wait(60)


def write_imports(app, deployment):
    """Finish one import of the changed rows, and kill another after its first chunk."""
    deployment.cli(*import_command(deployment, "by-day", ["ann,1", "bo,2", "cy,3"]))
    deployment.cli(*import_command(deployment, "by-day", ["ann,1", "bo,20", "cy,3", "di,4"]), "--only-changed")
    deployment.cli(*import_command(deployment, "by-hour", ["ann,1", "bo,2"]))
    command = import_command(deployment, "by-hour", ["ann,1", *NEW_ROWS, "bo,2"])
    with deployment.running(*command, "--only-changed", "--max-pending", "482"):
        until(lambda: len(list(app.jobs(queue="by-hour"))) == 482, "the first chunk is enqueued")
    # Their runs would double the size of the snapshot.
    with patch.dict(deployment.env, BATCHQ_HISTORY="off"):
        deployment.cli(*START, "by-day,by-hour", "--burst")


def main():
    os.mkdir("blobs")
    os.environ["BATCHQ_BLOBS"] = os.path.abspath("blobs")
    assert list(batchq.map(subprocess.getoutput, COMMANDS[:2], processes=1, resume="resume")) == ["ANN", "BO"]

    from tasks_0_5 import app, whose

    deployment = Deployment(Path.cwd(), os.environ["BATCHQ_URL"])
    deployment.env["BATCHQ_BLOBS"] = os.environ["BATCHQ_BLOBS"]
    Path("hold").touch()
    workflow = write_tagged_values(deployment)
    write_continued_jobs(app, deployment)
    write_parked_jobs(app, deployment)
    write_costs(app, deployment)
    write_imports(app, deployment)
    write_compensations(app, deployment)
    write_children(app, deployment)
    with patch.dict(os.environ, TENANT="acme"):
        app.save_schedule(whose, name="report", cron="0 8 29 2 *")
    app.pause_schedule("report")
    deployment.python("-c", HARNESS)
    expected = {
        "workflow": workflow,
        "statuses": {status: list_jobs(app, status) for status in ("sleeping", "waiting", "parked")},
        "step_keys": read_step_keys(deployment),
        "harness": Path("harness.json").read_text(),
    }
    Path("expected.json").write_text(json.dumps(expected))


if __name__ == "__main__":
    main()
