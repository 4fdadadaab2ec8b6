"""The part of the scenario that needs 0.3.0 or later."""

import subprocess
import sys
from pathlib import Path

from tests.support.waiting import until

from .deployment import enqueue

START = ("start", "tasks_0_3:app", "-n", "1", "-q")
WEBHOOK_URL = "http://receiver.invalid/hook"
ORDERS = "label,amount\nann,1\nbo,many\ncy,-3\ndi,4\ned,5,extra\n"


def write_groups(app, deployment):
    """Stop after the first job of a group whose turn lasts for three."""
    enqueue(app, "pause_queue", "acme-0", queue="groups", group="acme", weight=3)
    for number in range(1, 7):
        enqueue(app, "record", f"acme-{number}", queue="groups", group="acme", weight=3)
    for name, group in (("initech", "initech"), ("plain", None)):
        for number in (1, 2):
            enqueue(app, "record", f"{name}-{number}", queue="groups", group=group)
    enqueue(app, "record", "minor", queue="groups", group="initech", priority=-1)
    with deployment.running(*START, "groups") as master:
        until(lambda: app.get("acme-0") is None, "the first job ends")
        master.terminate()
        master.wait(60)


def write_sequences(app, deployment):
    """Leave one sequence halted, and another behind a retry."""
    enqueue(app, "die_while_held", "ledger-1", queue="sequences", sequence="ledger", halt_on_dead=True)
    enqueue(app, "record", "ledger-2", queue="sequences", sequence="ledger", delay=600)
    enqueue(app, "record", "ledger-3", queue="sequences", sequence="ledger", priority=5, group="acme")
    enqueue(app, "fail_once", "order-1", queue="sequences", sequence="order", max_attempts="unlimited")
    enqueue(app, "record", "order-2", queue="sequences", sequence="order")
    deployment.cli(*START, "sequences", "--burst=ready")


def write_history(app, deployment):
    enqueue(app, "invoice", "billed", 4711, queue="history", group="acme", sequence="billing")
    enqueue(app, "fail_once", "unpaid", queue="history")
    enqueue(app, "die_while_held", "refused", queue="history")
    deployment.cli(*START, "history", "--burst=ready")


def write_schedule_outcome(app, deployment):
    with deployment.running(*START, "outcomes"):
        until(
            lambda: any(one["name"] == "failing" for one in deployment.json("schedules")), "the schedule is registered"
        )
        deployment.cli("schedules", "run", "failing")
        until(lambda: any(one["outcomes"] for one in deployment.json("schedules")), "the run has an outcome")


def write_failed_rows(app, deployment):
    """Import two good rows, two invalid ones and one whose job dies. The state file is not saved."""
    Path("orders.csv").write_text(ORDERS)
    app.import_file("orders.csv", "load", queue="orders", name="orders.csv", types="amount:int", state_dir="unsaved")
    deployment.cli(*START, "orders", "--burst=ready")


def write_limits(app, deployment):
    """Leave one job behind a named limit, and one behind a circuit that it waits for only 30 minutes."""
    enqueue(app, "impatient", "opener", queue="named", max_attempts=1)
    enqueue(app, "daily", "acme-first", queue="named")
    deployment.cli(*START, "named", "--burst")
    enqueue(app, "impatient", "impatient", queue="named")
    enqueue(app, "daily", "acme-second", queue="named")
    with deployment.running(*START, "named"):
        until(lambda: sum(gate.waiting for gate in app.limits("named")) == 2, "two jobs wait at their limits")


def write_debounced(app, deployment):
    """Run a debounced call, so that only the stored time of the call can stop an older one."""
    app.enqueue("record", ["newer"], queue="debounced", unique="edited", debounce=0.01)
    deployment.cli(*START, "debounced", "--burst")


def write_dead_calls(app, deployment):
    """Kill a pool during an `on_dead` call."""
    enqueue(app, "die_while_held", "hooked", queue="hooks")
    with deployment.running(*START, "hooks"):
        until(Path("on_dead-hooked.started").exists, "the hook starts")


def write_keyed_workflow(app):
    with app.workflow("keyed", idempotency_key="once") as flow:
        flow.add(app.call("record").options(queue="keyed"), "keyed")


def write_abandoned_map(app):
    """Kill the caller of `map`, so that its lease ends."""
    script = "from tasks import record; list(record.options(queue='mapped').map(['mapped-1', 'mapped-2']))"
    with subprocess.Popen([sys.executable, "-c", script]) as caller:
        try:
            until(lambda: len(list(app.jobs(queue="mapped"))) == 2, "the map enqueues its jobs")
        finally:
            caller.kill()


def write_celery_tasks(deployment):
    script = """
from celery_tasks import add
(add.s(1, 2).set(queue="celery", task_id="chained") | add.s(10).set(queue="celery")).delay()
add.apply_async([(1,), (2,)], queue="celery", task_id="pickled", serializer="pickle")
"""
    deployment.python("-c", script)


def write_webhooks():
    from webhook_tasks import deliver

    deliver.enqueue(WEBHOOK_URL, b"\xff\x00bytes", event_id="event-1")
    deliver.enqueue(WEBHOOK_URL, {"paid": True}, event_id="event-2")


def write_outbox(app, deployment):
    """Leave the row of a job that has already run, and the rows of three jobs that were never sent."""
    from outbox_tasks import engine, metadata
    from sqlalchemy.orm import Session

    from batchq.sqlalchemy import enqueue_on_commit

    record = app.call("record").options(queue="outbox")
    metadata.create_all(engine)
    with engine.begin() as connection:
        connection.exec_driver_sql(
            "CREATE TRIGGER keep BEFORE DELETE ON batchq_outbox BEGIN SELECT RAISE(ABORT, 'kept'); END"
        )
    with Session(engine) as session, session.begin():
        enqueue_on_commit(session, record, "sent")
    deployment.cli(*START, "outbox", "--burst")
    assert "sent" in deployment.runs()
    # A session that joins a connection's transaction leaves its rows to the pools.
    with engine.begin() as connection, Session(connection) as session, session.begin():
        connection.exec_driver_sql("DROP TRIGGER keep")
        for number in (1, 2, 3):
            enqueue_on_commit(session, record.options(sequence="receipts", priority=number), f"unsent-{number}")
    engine.dispose()


def write_all(app, deployment):
    write_groups(app, deployment)
    write_sequences(app, deployment)
    write_history(app, deployment)
    write_schedule_outcome(app, deployment)
    write_failed_rows(app, deployment)
    write_limits(app, deployment)
    write_debounced(app, deployment)
    write_outbox(app, deployment)
    write_dead_calls(app, deployment)
    write_keyed_workflow(app)
    write_celery_tasks(deployment)
    write_webhooks()
    write_abandoned_map(app)
