"""Python can be built without SQLite, which an app on Redis does not need."""

import pytest

from batchq.job import NewJob
from batchq.spool import drop
from tests.support.dependencies import require
from tests.support.program import Program

pytestmark = [pytest.mark.process, pytest.mark.cold]

SCRIPT = """
import importlib, sys

sys.modules["_sqlite3"] = None

import django.conf
from sqlalchemy.orm import Session

import batchq
from batchq.cli import main
from batchq.cli.group import COMMANDS
from batchq.sqlalchemy import enqueue_on_commit
from notes import note

# The test harness and the demo store their jobs in SQLite.
for name in dir(batchq):
    if name != "Harness":
        getattr(batchq, name)
for name in COMMANDS.keys() - {"demo"}:
    assert main([name, "--help"]) == 0, name

app = batchq.App()

@app.job
def save(name):
    note(name)

save.enqueue("enqueued")
with Session() as session:
    enqueue_on_commit(session, save, "committed")
    session.commit()
app.import_file("rows.csv", save)
for command in ("check __main__:app", "status", "jobs", "imports", "start __main__:app -n 1 --burst"):
    assert main(command.split()) == 0, command

django.conf.settings.configure()
for name in ("celery.pool", "dashboard", "django.management.commands.batchq", "ingress", "pytest_plugin", "webhooks"):
    importlib.import_module(f"batchq.{name}")
"""


def test_entry_points_work_on_redis(tmp_path, redis_server, prefix):
    for library in ("aiohttp", "celery", "django", "sqlalchemy", "starlette"):
        require(library)
    files = {"main.py": SCRIPT, "rows.csv": "name\nimported\n"}
    program = Program(tmp_path, files, BATCHQ_URL=redis_server.url, BATCHQ_PREFIX=prefix)
    program.run("main.py")
    assert program.notes() == [["enqueued"], ["committed"], ["imported"]]


COMMAND = """
import sys

sys.modules["_sqlite3"] = None

from batchq.cli import main

sys.exit(main(sys.argv[1:]))
"""


@pytest.mark.slow
def test_fallback_spool_is_examined_and_forwarded(tmp_path, redis_server, prefix):
    program = Program(tmp_path, {"main.py": COMMAND}, BATCHQ_URL=redis_server.url, BATCHQ_PREFIX=prefix)
    drop(tmp_path / "spool", [("default", NewJob("first", b'{"job":"save"}'))])
    assert "1 jobs from 1 files" in program.run("main.py", "spool", "forward").stdout
    # A check fails because no pool serves the job, but the report is complete.
    assert " passed" in program.run("main.py", "doctor", code=1).stdout


@pytest.mark.slow
def test_command_that_needs_sqlite_says_so(tmp_path):
    done = Program(tmp_path, {"main.py": COMMAND}).run("main.py", "enqueue", "save", "--no-check", code=1)
    assert "built without SQLite" in done.stderr
    assert "bug" not in done.stderr
