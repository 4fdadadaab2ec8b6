"""Data that old versions wrote (see `scenario`) opens unchanged, and every unfinished job runs exactly once."""

import sqlite3
from contextlib import closing
from decimal import Decimal

import pytest

from batchq import App, ResultCode, State
from batchq.features.schedules.queries import list_schedules, resume_schedule
from tests.support.waiting import until

from .deployment import RELEASES, V0_2
from .report import describe
from .scenario import IMPORT, ROWS, VALUE
from .snapshot import recorded, restore
from .variants import oldest_in_gate

START = ("start", "tasks:app", "-n", "1", "--sweep", "50ms")
#: A master waits for a third of its `lease` setting before it recovers the jobs of an expired lease.
RECOVER = (*START, "--lease", "3s")

since_0_1 = pytest.mark.parametrize("released", oldest_in_gate(recorded()), indirect=True)
since_0_2 = pytest.mark.parametrize("released", oldest_in_gate(recorded(since=V0_2)), indirect=True)


def without_new_fields(found, expected):
    if isinstance(found, dict) and isinstance(expected, dict):
        return {key: without_new_fields(found[key], expected[key]) for key in expected if key in found}
    return found


def assert_unchanged(app, deployment, expected):
    found = describe(app, deployment)
    assert {job["state"] for job in expected["jobs"].values()} == {"pending", "delayed", "active", "dead", "completed"}
    assert found["jobs"].keys() == expected["jobs"].keys()
    assert without_new_fields(found, expected) == expected
    assert app.get("completed").result == VALUE


def assert_jobs_finish(app, deployment):
    assert not app.enqueue("record", ["remembered"], job_id="remembered").created
    assert app.requeue("dead") is ResultCode.OK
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


@pytest.mark.gate
def test_data_reads_as_it_did_in_the_release(released, app, deployment):
    assert_unchanged(app, deployment, released)


@pytest.mark.slow_variants(f"^(?!.*{RELEASES[-1]})")
@pytest.mark.gate
def test_jobs_in_every_state_finish(released, app, deployment):
    assert_jobs_finish(app, deployment)


@since_0_1
def test_batches_finish_and_call_back_once(released, app, deployment):
    batches = {batch.name: app.get_batch(batch.id) for batch in app.batches()}
    with batches["open"]:
        app.enqueue("record", ["open-2"], queue="batches")
    deployment.cli(*START, "-q", "batches", "--burst")
    assert sorted(deployment.runs()) == ["open-2", "open: 2 of 2", "partial-2", "partial: 2 of 2"]
    assert dict(batches["partial"].results(timeout=30)) == {"partial-1": 1, "partial-2": 2}


@since_0_1
def test_waiting_jobs_run_only_when_allowed(released, app, deployment):
    with deployment.running(*RECOVER, "-q", "limits,later,paused"):
        until(
            lambda: [job.id for job in app.jobs(queue="limits")] == ["guarded-1"] and len(deployment.runs()) >= 3,
            "only the guarded job is left",
        )
        assert sorted(deployment.runs()) == ["limited-1", "limited-2", "rated-2"]
        app.close_circuit("guarded", "limits")
        until(lambda: app.get("guarded-1") is None, "the guarded job ends")
    assert deployment.runs()[3:] == ["guarded-1"]
    assert app.get("later").state is State.DELAYED
    assert not any(gate.busy or gate.waiting for gate in app.limits("limits"))


@since_0_1
def test_inbox_and_fallback_files_are_delivered_once(released, app, deployment):
    deployment.cli(*START, "-q", "files,late", "--burst")
    assert sorted(deployment.runs()) == ["file-1", "file-2", "file-3"]
    assert app.get("file-1").result == VALUE
    # The files in `recent/` hold no jobs.
    assert [path for path in deployment.spool.glob("inbox/*/*") if path.parent.name != "recent"] == []


@since_0_1
def test_interrupted_import_resumes(released, deployment):
    [state] = deployment.folder.glob("queue.imports/*.json")
    deployment.cli(*IMPORT)
    deployment.cli(*START, "-q", "rows", "--burst")
    assert deployment.runs() == ROWS[480:]
    assert list(deployment.folder.glob("queue.imports/*.json")) == [state]


@since_0_2
def test_unique_debounced_expiring_and_checkpointed_jobs_finish(released, app, deployment):
    for key, holder in (("until-end", "unique"), ("until-start", "unique-start")):
        duplicate = app.enqueue("record", ["duplicate"], queue="policies", unique=key)
        assert (duplicate.id, duplicate.created) == (holder, False)
    assert not app.enqueue("record", ["replaced-3"], queue="policies", unique="replaced", debounce=600).created
    assert app.get("pages").cursor == {"page": 2}

    deployment.cli(*START, "-q", "policies", "--burst")
    assert sorted(deployment.runs()) == [
        "kept-2",
        "pages-2",
        "pages-3",
        "replaced-3",
        "timely",
        "unique",
        "unique-start",
    ]
    assert app.get("overdue").reason == "expired"
    assert Decimal(app.get("typed").result) == Decimal("2.20")
    assert app.enqueue("record", ["again"], queue="policies", unique="until-end").created


@since_0_2
def test_workflows_finish(released, app, deployment):
    running, failed = (app.get_workflow(released["workflows"][name]["id"]) for name in ("running", "failed"))
    assert [step.state for step in running.steps()] == [
        "completed",
        "waiting",
        "enqueued",
        "waiting",
        *["enqueued"] * 2,
    ]
    assert failed.resume() == 1
    deployment.cli(*START, "-q", "steps,added", "--burst")
    assert running.wait(0).state == failed.wait(0).state == "completed"
    assert running.step(3).result(0) == {"first": VALUE, "added": [0, 1], "unreported": "release"}
    assert sorted(deployment.runs()) == ["added-0", "added-1", "after-failure", "last", "resumed"]


@since_0_2
def test_schedules_keep_their_pause_and_their_unfinished_run(released, app, deployment):
    def current(name):
        return next(info for info in list_schedules(app.store) if info.name == name)

    paused, single = released["schedules"]["paused"], released["schedules"]["single"]
    waiting = sorted(job.id for job in app.jobs(queue="ticks"))
    with deployment.running("start", "scheduled:app", "-n", "1", "-q", "idle"):
        until(
            lambda: current("single").overlapped > single["overlapped"] + 1 and current("paused").state == "paused",
            "two more ticks overlap",
        )
        assert sorted(job.id for job in app.jobs(queue="ticks")) == waiting
        deployment.cli(*START, "-q", "ticks", "--burst")
        assert deployment.runs().count("paused") == paused["runs"] == current("paused").runs
        assert "single" in deployment.runs()
        resume_schedule(app.store, "paused")
        until(
            lambda: current("paused").runs > paused["runs"] and current("single").runs > 1, "both schedules run again"
        )


def read_schema(path):
    """Return the schema version, and the columns of each table and index."""
    with closing(sqlite3.connect(path)) as db:
        objects = db.execute("SELECT type, name FROM sqlite_master").fetchall()
        columns = {name: db.execute(f"PRAGMA {kind}_info({name})").fetchall() for kind, name in objects}
        return db.execute("PRAGMA user_version").fetchone()[0], columns


@pytest.mark.parametrize("server", ["spool"], indirect=True)
@pytest.mark.parametrize(("commit", "version"), [("8dbd542", 1), ("6ee6bc2", 2)])
@pytest.mark.gate
def test_old_spool_schema_is_migrated(app, deployment, tmp_path, commit, version):
    assert_unchanged(app, deployment, restore(f"{commit}-spool", deployment))
    assert_jobs_finish(app, deployment)
    with App(f"spool:{tmp_path}/fresh") as fresh:
        fresh.enqueue("record")
    assert read_schema(deployment.spool / "queue.db") == read_schema(tmp_path / "fresh/queue.db")
    assert read_schema(deployment.spool / f"queue.db.v{version}")[0] == version
