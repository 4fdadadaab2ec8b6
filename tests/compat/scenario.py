"""Write the data of a snapshot. `generate` runs this under an old version, so use only names that exist there."""

import contextlib
import json
import os
import signal
import sys
from decimal import Decimal
from pathlib import Path
from unittest.mock import patch

from tests.support.waiting import until

from . import scenario_0_3, scenario_0_4
from .deployment import Deployment, enqueue
from .report import describe

DAY = 86_400
VALUE = {"text": "Grüße, 世界 'a' \"b\"\n", "numbers": [2**63 - 1, -0.5, None, True]}
ROWS = [f"row-{number}" for number in range(500)]
IMPORT = ("import", "rows.csv", "--name", "rows", "--job", "record", "-q", "rows")


def drain(deployment, queue):
    deployment.cli("start", "tasks:app", "-n", "1", "-q", queue, "--burst=ready")


def write_jobs(app, deployment):
    enqueue(app, "record", "completed", VALUE, result=DAY)
    enqueue(app, "record", "remembered")
    enqueue(app, "fail_once", "retrying")
    enqueue(app, "fail_once", "exhausted", max_attempts=1)
    enqueue(app, "die_while_held", "dead")
    enqueue(app, "snooze_while_held", "snoozed")
    enqueue(app, "record", "cancelled")
    app.cancel("cancelled")
    drain(deployment, "default")

    enqueue(app, "block", "active")
    enqueue(app, "block", "cancelling")
    with deployment.running("start", "tasks:app", "-n", "2"):
        until(lambda: Path("active.started").exists() and Path("cancelling.started").exists(), "both jobs start")
    app.cancel("cancelling")

    enqueue(app, "record", "pending", VALUE, result=DAY, timeout=300)
    enqueue(app, "record", "due", delay=600)
    enqueue(app, "record", "later", queue="later", delay=DAY)
    app.pause("paused")
    for label, priority in (("low", -5), ("first", 0), ("second", 0), ("high", 5)):
        enqueue(app, "record", label, queue="paused", priority=priority)


def write_batches(app, deployment):
    with app.batch("finished", on_complete="report"):
        enqueue(app, "record", "finished-1", queue="batches")
    with app.batch("partial", on_success="report"):
        enqueue(app, "record", "partial-1", 1, queue="batches", result=DAY)
        enqueue(app, "record", "partial-2", 2, queue="batches", result=DAY, delay=600)
    with contextlib.suppress(InterruptedError), app.batch("open", on_complete="report"):
        enqueue(app, "record", "open-1", queue="batches")
        raise InterruptedError
    drain(deployment, "batches")


def write_limits(app, deployment):
    app.open_circuit("guarded", "limits", DAY)
    enqueue(app, "limited", "limited-1", queue="limits")
    with deployment.running("start", "tasks:app", "-n", "2", "-q", "limits"):
        until(Path("limited-1.started").exists, "the limited job starts")
        for label in ("limited-2", "rated-1", "rated-2", "guarded-1"):
            enqueue(app, label[:-2], label, queue="limits")
        until(
            lambda: sum(gate.waiting for gate in app.limits("limits")) == 3 and app.get("rated-1") is None,
            "three jobs wait at their limits",
        )


def write_import(app, deployment):
    """Kill an import after its first chunk of 480 rows, and run those rows."""
    Path("rows.csv").write_text("\n".join(["label", *ROWS, ""]))
    with deployment.running(*IMPORT, "--max-pending", "480"):
        until(lambda: len(list(app.jobs(queue="rows"))) == 480, "the first chunk is enqueued")
    # Their runs would double the size of the snapshot.
    with patch.dict(deployment.env, {"BATCHQ_HISTORY": "off"}):
        drain(deployment, "rows")


def write_policies(app, deployment):
    """Leave unique, debounced and expiring jobs, a checkpoint and typed arguments."""
    enqueue(app, "pages", "pages", 4, queue="policies")
    drain(deployment, "policies")
    enqueue(app, "record", "unique", queue="policies", unique="until-end")
    enqueue(app, "record", "unique-start", queue="policies", unique="until-start", unique_until="start")
    for key in ("kept", "replaced"):
        for revision in (1, 2):
            app.enqueue("record", [f"{key}-{revision}"], queue="policies", unique=key, debounce=600)
    enqueue(app, "record", "timely", queue="policies", expires=DAY)
    enqueue(app, "record", "overdue", queue="policies", expires=600)
    app.enqueue("double", [Decimal("1.10")], queue="policies", job_id="typed")


def write_workflows(app, deployment):
    """Leave a failed workflow, and a running one with added steps and a result that no master has forwarded."""

    def step(handler):
        return app.call(handler).options(queue="steps")

    with app.workflow("failed") as failed:
        failed.add(step("record"), "after-failure").after(failed.add(step("die_while_held"), "resumed"))
    with app.workflow("running") as flow:
        first = flow.add(step("record"), "first", VALUE)
        added = flow.add(step("spread"), "added", 2).after(first)
        unreported = flow.add(step("wait_for_file"), "release").after(first)
        flow.add(step("record"), "last", {"first": first, "added": added, "unreported": unreported})
    with deployment.running("start", "tasks:app", "-n", "2", "-q", "steps") as master:
        until(
            lambda: len(list(app.jobs(queue="added"))) == 2 and failed.progress().finished,
            "one workflow fails and the other adds its steps",
        )
        until(Path("release.started").exists, "the blocking step starts")
        master.suspend()
        Path("release").touch()
        until(lambda: app.get(unreported.id) is None, "the blocking step ends")


def write_schedules(app, deployment):
    """Pause one schedule after some runs, and leave the other with an unfinished run."""
    with deployment.running("start", "scheduled:app", "-n", "1", "-q", "idle"):
        until(lambda: len(list(app.jobs(queue="ticks"))) >= 3, "three ticks are enqueued")
        deployment.cli("schedules", "pause", "paused")


def write_inbox(app, deployment):
    line = {"job": "record", "id": "file-1", "queue": "files", "args": ["file-1", VALUE], "keep": DAY * 1000}
    (deployment.spool / "inbox/new/dropped.json").write_text(json.dumps(line))
    # The release has no public function that writes an inbox file for a spool. Its fallback uses this one.
    from batchq.job import NewJob
    from batchq.spool.inbox import drop

    jobs = [NewJob(f"file-{n}", b'{"job":"record","args":["file-%d"]}' % n) for n in (2, 3)]
    drop(str(deployment.spool), [("files", job) for job in jobs])
    line = {"job": "record", "queue": "sequences", "args": ["ledger-4"], "sequence": "ledger"}
    (deployment.spool / "inbox/new/ledger.json").write_text(json.dumps(line))


def write_fallback(app, server_pid):
    """Enqueue while Redis is frozen. The first call arrives late, so its job is both in Redis and in a file."""
    enqueue(app, "record", "warm-up", queue="late")
    os.kill(server_pid, signal.SIGSTOP)
    try:
        assert app.enqueue("record", ["file-0"], queue="late").spooled
        assert enqueue(app, "record", "file-1", VALUE, queue="files", result=DAY).spooled
        assert app.call("record").options(queue="files", delay=600).enqueue_many([("file-2",), ("file-3",)]).spooled
        assert enqueue(app, "record", "ledger-4", queue="sequences", sequence="ledger").spooled
    finally:
        os.kill(server_pid, signal.SIGCONT)
    app.close()


def main(server_pid):
    from tasks import app

    deployment = Deployment(Path.cwd(), os.environ["BATCHQ_URL"])
    Path("hold").touch()
    write_jobs(app, deployment)
    write_policies(app, deployment)
    write_workflows(app, deployment)
    write_schedules(app, deployment)
    scenario_0_3.write_all(app, deployment)
    scenario_0_4.write_all(deployment)
    write_batches(app, deployment)
    write_limits(app, deployment)
    write_import(app, deployment)
    if server_pid:
        write_fallback(app, server_pid)
        # Finish the late job, so that only its idempotency key can stop the file from running it again.
        deployment.cli("start", "tasks:app", "-n", "1", "-q", "late", "--burst", "--no-fallback")
        assert "file-0" in deployment.runs()
    else:
        write_inbox(app, deployment)
    Path("expected.json").write_text(json.dumps(describe(app, deployment)))


if __name__ == "__main__":
    main(int(sys.argv[1]))
