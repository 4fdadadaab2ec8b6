"""One job's broken PostgreSQL connection does not affect the next job. The app does not use batchq.django."""

import pytest

from batchq import App
from tests.support.program import Program

APP = """
import os, django, psycopg
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connection, transaction
from batchq import App
from notes import note

settings.configure(DATABASES={"default": {
    "ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"],
    "CONN_MAX_AGE": None, "CONN_HEALTH_CHECKS": True,
}})
django.setup()
app = App(max_attempts=1)
app.limit_queue("serial", limit=1)

def ask(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchone()[0]

@app.job
def plain(action):
    pid = ask("select pg_backend_pid()")
    if action == "query":
        note(pid, connection.in_atomic_block)
    elif action == "drop":
        with psycopg.connect() as admin:
            admin.execute("select pg_terminate_backend(%s, 30000)", [pid])
    elif action == "abandon":
        transaction.atomic().__enter__()
    elif action == "hang":
        ask("select pg_advisory_lock(1)")

@app.job
async def coroutine(action):
    await sync_to_async(plain)(action)

@app.job
def wrapped(action):
    return coroutine(action)

@app.job(batch=1, queue="batches")
def batched(jobs):
    plain(*jobs[0].args)
"""
ACTIONS = ["query", "query", "drop", "query", "abandon", "query", "hang", "query"]


@pytest.mark.slow_variants("concurrent")
@pytest.mark.parametrize("is_concurrent", [False, True], ids=["sync", "concurrent"])
def test_jobs_run_after_a_dropped_connection_an_open_transaction_and_a_timeout(tmp_path, postgres, is_concurrent):
    import psycopg

    program = Program(tmp_path, {"tasks.py": APP}, **postgres.env)
    handlers = ["plain", "coroutine"] if is_concurrent else ["plain", "batched", "coroutine", "wrapped"]
    queue, flags = ("serial", ("-c", "2", "--threads")) if is_concurrent else ("default", ())
    with App(spool=program.env["BATCHQ_SPOOL"]) as app:
        for handler in handlers:
            for action in ACTIONS:
                # A thread cannot be interrupted, so that timeout would replace the worker.
                if (is_concurrent, handler, action) != (True, "plain", "hang"):
                    app.enqueue(handler, [action], queue=queue, timeout=0.3 if action == "hang" else None)
        with psycopg.connect(
            host="127.0.0.1", port=postgres.port, user=postgres.env["PGUSER"], dbname=postgres.name
        ) as holder:
            holder.execute("select pg_advisory_lock(1)")
            log = program.burst("-q", queue, *flags).stderr
        assert {job.args[0] for job in app.jobs(state="dead")} == {"hang"}, log
    pids, in_transaction = zip(*program.notes(), strict=True)
    assert in_transaction == (False,) * 5 * len(handlers)
    assert is_concurrent or pids[0] == pids[1], "a healthy connection is reused"
