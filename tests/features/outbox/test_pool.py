"""Running pools relay the transactional outbox."""

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import urllib.request
from pathlib import Path

import pytest

from tests.support.benchmarks import smoke
from tests.support.dependencies import require
from tests.support.pools import on_redis
from tests.support.program import Program
from tests.support.rig import is_running
from tests.support.servers import free_port
from tests.support.waiting import DEADLINE_S

APP = """
import sqlalchemy as sa
from sqlalchemy.orm import Session
from batchq.features.outbox import tasks as relay
from batchq.features.outbox import sender
from batchq.sqlalchemy import enqueue_on_commit, use_outbox

relay.POLL_S = 0.1
engine, metadata = sa.create_engine(%r), sa.MetaData()
use_outbox(app, engine, metadata)

@app.job
def record():
    pass

if __name__ == "__main__":
    metadata.create_all(engine)
    sender.send = lambda *args: os.kill(os.getpid(), signal.SIGKILL)
    with Session(engine) as session, session.begin():
        enqueue_on_commit(session, record)
"""


def commit_and_die(rig):
    done = subprocess.run([sys.executable, "app.py"], cwd=rig.folder, env=rig.env(), timeout=100)
    assert done.returncode == -signal.SIGKILL


@on_redis
def test_a_pool_survives_a_database_that_hangs_and_replaces_its_relay(rig, postgres):
    import psycopg

    require("sqlalchemy", "prometheus_client")
    rig.app(APP % postgres.url)
    commit_and_die(rig)
    port = free_port()

    def metric(name):
        text = urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=DEADLINE_S).read().decode()
        return [float(value) for value in re.findall(rf"^batchq_outbox_{name}{{.*}} (.*)$", text, re.MULTILINE)]

    def waits_for_the_lock():
        return postgres.execute("select 1 from pg_stat_activity where wait_event_type = 'Lock'")

    with psycopg.connect(postgres.url.replace("+psycopg", "")) as blocker:
        blocker.execute("lock table batchq_outbox")
        pool = rig.start("--no-preload", "--metrics-port", str(port))
        rig.until(waits_for_the_lock, "the relay hangs")
        rig.enqueue("record")
        rig.until(lambda: rig.stats().totals["completed"] == 1, "the pool works meanwhile")
        assert metric("up") == [0]
        [relay] = set(pool.workers()) - set(pool.registered("default"))
        os.kill(relay, signal.SIGALRM)
        rig.until(lambda: pool.lines("outbox_blocked"), "the end of the relay is logged")
    rig.until(lambda: rig.stats().totals["completed"] == 2, "another relay has sent the job")
    rig.until(lambda: metric("jobs") == [0, 0], "the metrics show an empty outbox")

    [relay] = set(pool.workers()) - set(pool.registered("default"))
    pool.send(signal.SIGHUP)
    rig.until(lambda: pool.lines("took_over") and not is_running(relay), "a reload ends the old relay")
    postgres.execute("insert into batchq_outbox values (default, 'k', 'default', null, '', 'not JSON', 1, null)")
    rig.until(lambda: metric("jobs") == [0, 1], "the new relay has set the bad row aside")
    assert not pool.lines("fork_unsafe")


SETTINGS = """
SECRET_KEY = "test"
INSTALLED_APPS = ["batchq.django"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}}
BATCHQ = {"OUTBOX": True, "IMPORTS": ["tasks"]}
"""
TASKS = """
from batchq.django import app
from notes import note

@app.job
def record(value):
    note(value)
"""
PRODUCER = """
import django, os
django.setup()
from django.core.management import call_command
from django.db import connection, transaction
from tasks import record

call_command("migrate", verbosity=0)
with transaction.atomic():
    connection.cursor().execute("CREATE TABLE orders (id int)")
    transaction.on_commit(lambda: os._exit(9))
    record.enqueue_on_commit("committed")
"""


@pytest.mark.process
def test_unsent_django_job_is_reported_by_doctor_and_run_by_a_burst(tmp_path):
    site = Program(tmp_path, {"settings.py": SETTINGS, "tasks.py": TASKS}, DJANGO_SETTINGS_MODULE="settings")
    site.run("-c", PRODUCER, code=9)
    findings = map(json.loads, site.run("-m", "django", "batchq", "doctor", "--json").stdout.splitlines())
    assert [one["text"] for one in findings if one["about"] == "outbox"] == ["default: 1 jobs wait in batchq_outbox"]
    site.run("-m", "django", "batchq", "start", "-n", "1", "--burst")
    assert site.notes() == [["committed"]]


@pytest.mark.usefixtures("postgres_server")
@pytest.mark.slow
def test_committed_webhooks_arrive_in_order_while_producers_and_pools_are_killed():
    """The benchmark checks its own results."""
    with tempfile.TemporaryDirectory() as folder:
        # PostgreSQL may run as another user.
        os.chmod(folder, 0o755)
        lines = smoke("outbox", Path(folder), "--store", "redis")
    assert any("all stored once and in order" in line for line in lines)
