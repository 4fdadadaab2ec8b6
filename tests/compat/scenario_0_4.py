"""The part of the scenario that needs 0.4.0 or later."""

from pathlib import Path

from tests.support.waiting import until

from .deployment import enqueue

DAY = 86_400
START = ("start", "tasks_0_4:app", "-n", "1", "--sweep", "50ms", "-q")
STOCK = "label,amount\nann,1\nbo,few\ncy,-3\ndi,many\n"


def import_stock(deployment, name, file):
    """Import a file or a table of failed rows. The command exits with 1 while there are rejected rows."""
    options = ("--job", "load", "-q", name, "--types", "amount:int", "--state-dir", "queue.corrections")
    deployment.cli("import", file, *options, *(("--name", name) if file == f"{name}.csv" else ()), codes=(0, 1))


def edit(path, old, new):
    text = path.read_bytes().decode()
    assert text.count(old) == 1
    path.write_bytes(text.replace(old, new).encode())


def write_durable_jobs(app, deployment):
    enqueue(app, "nap", "rested", 600)
    enqueue(app, "nap", "sleeping", DAY)
    enqueue(app, "vote", "waiting")
    enqueue(app, "vote", "signalled")
    enqueue(app, "vote", "timed-out", 600)
    enqueue(app, "vote", "in-time", 600)
    enqueue(app, "pay", "declined")
    enqueue(app, "ship", "retried")
    enqueue(app, "ship", "restarted", True)
    app.ref("waiting").signal("vote", {"by": "ann"}, idempotency_key="ann")
    deployment.cli(*START, "durable", "--burst=ready")

    app.restart("restarted", "pack")
    enqueue(app, "vote", "unstarted")
    app.ref("sleeping").signal("unexpected", [1.5, None])
    for label in ("signalled", "in-time", "unstarted"):
        for voter in ("ann", "bo"):
            app.ref(label).signal("vote", {"by": voter}, idempotency_key=voter)


def finish_durable_jobs(deployment):
    """Finish the durable jobs however much time has passed, and return the keys of the steps that ran."""
    script = """
from tasks_0_4 import app
for label in ("rested", "sleeping", "declined", "retried"):
    app.run_now(label)
app.ref("waiting").signal("vote", {"by": "bo"})
for voter in ("ann", "bo"):
    app.ref("timed-out").signal("vote", {"by": voter})
"""
    for name in ("hold", "step_keys.log"):
        (deployment.folder / name).unlink(missing_ok=True)
    deployment.python("-c", script)
    deployment.cli(*START, "durable", "--burst")
    return read_step_keys(deployment)


def read_step_keys(deployment):
    return dict(line.split() for line in (deployment.folder / "step_keys.log").read_text().splitlines())


def write_overrides(app, deployment):
    """Leave a job behind the override of a handler, and another behind that of a key."""
    app.set_limit("metered", rate="1/d")
    app.set_limit("keyed:acme", rate="1/d", for_s=DAY)
    app.set_limit(queue="overridden", limit=3)
    enqueue(app, "record", "lapsed-1", queue="lapsed")
    app.set_limit(queue="lapsed", rate="1/d", for_s=600)
    for handler, label in (("metered", "metered"), ("keyed", "acme")):
        for number in (1, 2):
            enqueue(app, handler, f"{label}-{number}")
    with deployment.running(*START, "overridden") as master:
        until(lambda: len(list(app.jobs(queue="overridden"))) == 2, "two jobs end")
        until(
            lambda: sum(limiter.waiting for limiter in app.limits("overridden")) == 2, "two jobs wait at their limits"
        )
        master.terminate()
        master.wait(60)


def write_corrections(app, deployment):
    """Correct one import with its table and another in its file. Each keeps a rejected row and two pending jobs."""
    for name in ("by-table", "by-file"):
        Path(f"{name}.csv").write_text(STOCK)
        import_stock(deployment, name, f"{name}.csv")
    deployment.cli("start", "tasks_0_3:app", "-n", "1", "-q", "by-table,by-file", "--burst")
    [import_id] = [one["id"] for one in deployment.json("imports") if one["source"].endswith("by-table")]
    deployment.cli("imports", import_id, "--failed", "by-table-failed.csv", codes=(0, 1))
    for name, file, cell in (("by-table", "by-table-failed.csv", '"{}"'), ("by-file", "by-file.csv", ",{}")):
        for wrong, right in (("few", 2), (-3, 3)):
            edit(Path(file), cell.format(wrong), cell.format(right))
        import_stock(deployment, name, file)
    deployment.cli("imports", import_id, "--failed", "by-table-failed.csv", codes=(0, 1))


def write_stored_schedules(app):
    record = app.call("record").options(queue="digests", priority=3)
    app.save_schedule(record, name="digest:due", every=600, args=["due"], overlap=False)
    app.save_schedule(record, name="digest:paused", every=600, args=["paused"])
    app.pause_schedule("digest:paused")
    app.save_schedule(record.options(queue="moved"), name="digest:東京", every=DAY, args=["replaced"])
    app.save_schedule(record, name="digest:東京", cron="0 8 29 2 *", timezone="Asia/Tokyo", kwargs={"label": "tokyo"})
    app.save_schedule(record, name="digest:deleted", every=600, args=["deleted"])
    app.delete_schedule("digest:deleted")


def write_all(deployment):
    from tasks_0_4 import app

    write_durable_jobs(app, deployment)
    write_overrides(app, deployment)
    write_corrections(app, deployment)
    write_stored_schedules(app)
