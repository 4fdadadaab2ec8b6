"""The work that `generate` makes an old version do. Here, `batchq` is that version."""

import contextlib
import dataclasses
import json
import os
import signal
import sys
from pathlib import Path

from .deployment import Deployment, wait_for

DAY = 86_400
VALUE = {"text": "Grüße, 世界 'a' \"b\"\n", "numbers": [2**63 - 1, -0.5, None, True]}
ROWS = [f"row-{number}" for number in range(500)]
IMPORT = ("import", "rows.csv", "--name", "rows", "--job", "record", "-q", "rows")


def describe(app):
    """What the public API reports about the stored data."""
    queues = app.stats()["queues"]
    found = {
        "jobs": {job.id: dataclasses.asdict(job) for job in app.jobs()},
        "queues": {name: {k: v for k, v in queue.items() if not k.endswith("_ms")} for name, queue in queues.items()},
    }
    if hasattr(app, "gates"):
        found["batches"] = {batch.name: dataclasses.asdict(batch) for batch in app.batches()}
        found["gates"] = {gate.name: [gate.busy, gate.waiting, gate.limit, gate.rate] for gate in app.gates("limits")}
    return json.loads(json.dumps(found))


def enqueue(app, handler, label, *args, **options):
    return app.enqueue(handler, [label, *args], job_id=label, **options)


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
        wait_for(lambda: Path("active.started").exists() and Path("cancelling.started").exists())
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
    app.trip("guarded", "limits", DAY)
    enqueue(app, "limited", "limited-1", queue="limits")
    with deployment.running("start", "tasks:app", "-n", "2", "-q", "limits"):
        wait_for(Path("limited-1.started").exists)
        for label in ("limited-2", "rated-1", "rated-2", "guarded-1"):
            enqueue(app, label[:-2], label, queue="limits")
        wait_for(lambda: sum(gate.waiting for gate in app.gates("limits")) == 3 and app.get("rated-1") is None)


def write_import(app, deployment):
    """Kill an import after its first chunk of 480 rows, and run those rows."""
    Path("rows.csv").write_text("\n".join(["label", *ROWS, ""]))
    with deployment.running(*IMPORT, "--max-pending", "480"):
        wait_for(lambda: len(list(app.jobs(queue="rows"))) == 480)
    drain(deployment, "rows")


def write_inbox(app, deployment):
    line = {"job": "record", "id": "file-1", "queue": "files", "args": ["file-1", VALUE], "keep": DAY * 1000}
    (deployment.spool / "inbox/new/dropped.json").write_text(json.dumps(line))
    # The release has no public function that writes an inbox file for a spool. This is the one its fallback uses.
    from batchq.job import NewJob
    from batchq.spool.inbox import drop

    jobs = [NewJob(f"file-{n}", b'{"job":"record","args":["file-%d"]}' % n) for n in (2, 3)]
    drop(str(deployment.spool), [("files", job) for job in jobs])


def write_fallback(app, server_pid):
    """Enqueue while Redis is frozen. The first call reaches it late, so that job is in Redis and in a file."""
    enqueue(app, "record", "warm-up", queue="late")
    os.kill(server_pid, signal.SIGSTOP)
    try:
        assert app.enqueue("record", ["file-0"], queue="late").spooled
        assert enqueue(app, "record", "file-1", VALUE, queue="files", result=DAY).spooled
        assert app.call("record").options(queue="files", delay=600).enqueue_many([("file-2",), ("file-3",)]).spooled
    finally:
        os.kill(server_pid, signal.SIGCONT)
    app.close()


def main(server_pid):
    from tasks import app

    deployment = Deployment(Path.cwd(), os.environ["BATCHQ_URL"])
    Path("hold").touch()
    write_jobs(app, deployment)
    if hasattr(app, "gates"):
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
    Path("expected.json").write_text(json.dumps(describe(app)))


if __name__ == "__main__":
    main(int(sys.argv[1]))
