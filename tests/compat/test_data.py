"""Data that old versions wrote (see `scenario`) opens unchanged, and every unfinished job runs exactly once."""

import sqlite3
from contextlib import closing

import pytest

from batchq import App, State, Word

from .deployment import RELEASE, wait_for
from .scenario import IMPORT, ROWS, VALUE, describe
from .snapshot import restore

START = ("start", "tasks:app", "-n", "1", "--sweep", "50ms")
#: A master watches an expired lease for a third of its own lease before it recovers the jobs.
RECOVER = (*START, "--lease", "3s")


@pytest.fixture
def released(deployment, server):
    return restore(f"{RELEASE}-{'redis' if server else 'spool'}", deployment, server and server.client)


def without_new_fields(found, expected):
    if isinstance(found, dict) and isinstance(expected, dict):
        return {key: without_new_fields(found[key], expected[key]) for key in expected if key in found}
    return found


def assert_unchanged(app, expected):
    found = describe(app)
    assert {job["state"] for job in expected["jobs"].values()} == {"pending", "delayed", "active", "dead", "completed"}
    assert found["jobs"].keys() == expected["jobs"].keys()
    assert without_new_fields(found, expected) == expected
    assert app.get("completed").result == VALUE


def assert_jobs_finish(app, deployment):
    assert not app.enqueue("record", ["remembered"], job_id="remembered").created
    assert app.requeue("dead") is Word.OK
    app.resume("paused")
    deployment.cli(*RECOVER, "-q", "default,paused", "--burst")
    ordered = ["high", "first", "second", "low"]
    assert sorted(deployment.runs()) == sorted(["active", "dead", "due", "pending", "retrying", "snoozed", *ordered])
    assert [label for label in deployment.runs() if label in ordered] == ordered
    assert {job.id: (job.state, job.result) for job in app.jobs(queue="default")} == {
        "completed": (State.COMPLETED, VALUE),
        "pending": (State.COMPLETED, VALUE),
        "exhausted": (State.DEAD, None),
    }
    if deployment.url.startswith("spool:"):
        deployment.cli("spool", "check")


def test_data_reads_as_it_did_in_the_release(released, app):
    assert_unchanged(app, released)


@pytest.mark.extended
def test_jobs_in_every_state_finish(released, app, deployment):
    assert_jobs_finish(app, deployment)


def test_batches_finish_and_call_back_once(released, app, deployment):
    batches = {batch.name: app.get_batch(batch.id) for batch in app.batches()}
    with batches["open"]:
        app.enqueue("record", ["open-2"], queue="batches")
    deployment.cli(*START, "-q", "batches", "--burst")
    assert sorted(deployment.runs()) == ["open-2", "open: 2 of 2", "partial-2", "partial: 2 of 2"]
    assert dict(batches["partial"].results(timeout=30)) == {"partial-1": 1, "partial-2": 2}


@pytest.mark.extended
def test_waiting_jobs_run_only_when_allowed(released, app, deployment):
    with deployment.running(*RECOVER, "-q", "limits,later,paused"):
        wait_for(lambda: [job.id for job in app.jobs(queue="limits")] == ["guarded-1"] and len(deployment.runs()) >= 3)
        assert sorted(deployment.runs()) == ["limited-1", "limited-2", "rated-2"]
        app.mend("guarded", "limits")
        wait_for(lambda: app.get("guarded-1") is None)
    assert deployment.runs()[3:] == ["guarded-1"]
    assert app.get("later").state is State.DELAYED
    assert not any(gate.busy or gate.waiting for gate in app.gates("limits"))


def test_inbox_and_fallback_files_are_delivered_once(released, app, deployment):
    deployment.cli(*START, "-q", "files,late", "--burst")
    assert sorted(deployment.runs()) == ["file-1", "file-2", "file-3"]
    assert app.get("file-1").result == VALUE
    assert list(deployment.spool.glob("inbox/*/*")) == []


def test_interrupted_import_resumes(released, deployment):
    [state] = deployment.folder.glob("queue.imports/*.json")
    deployment.cli(*IMPORT)
    deployment.cli(*START, "-q", "rows", "--burst")
    assert deployment.runs() == ROWS[480:]
    assert list(deployment.folder.glob("queue.imports/*.json")) == [state]


def read_schema(path):
    """The schema version, and the columns of each table and index."""
    with closing(sqlite3.connect(path)) as db:
        objects = db.execute("SELECT type, name FROM sqlite_master").fetchall()
        columns = {name: db.execute(f"PRAGMA {kind}_info({name})").fetchall() for kind, name in objects}
        return db.execute("PRAGMA user_version").fetchone()[0], columns


@pytest.mark.extended
@pytest.mark.parametrize("server", ["spool"], indirect=True)
@pytest.mark.parametrize(("commit", "version"), [("8dbd542", 1), ("6ee6bc2", 2)])
def test_old_spool_schema_is_migrated(app, deployment, tmp_path, commit, version):
    assert_unchanged(app, restore(f"{commit}-spool", deployment))
    assert_jobs_finish(app, deployment)
    with App(f"spool:{tmp_path}/fresh") as fresh:
        fresh.enqueue("record")
    assert read_schema(deployment.spool / "queue.db") == read_schema(tmp_path / "fresh/queue.db")
    assert read_schema(deployment.spool / f"queue.db.v{version}")[0] == version
