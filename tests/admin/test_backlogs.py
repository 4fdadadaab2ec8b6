"""The cause of a backlog, and failed imports, as `status`, `top`, `doctor` and the overview name them."""

import pytest

from batchq import App
from batchq.admin.checks import backlogs
from batchq.admin.checks.inspection import Inspection
from batchq.admin.checks.problems import list_problems, run_checks, without_repeats
from batchq.core.handlers.finding import Finding
from batchq.core.reporting.places import Place
from batchq.features.history import samples
from batchq.job import NewJob, pack_row
from tests.support.dashboard import connect

BUSY = {"state": "busy", "running": 1, "job": "short", "handler": "echo", "queue": "default", "running_ms": 20}
HUNG = BUSY | {"job": "hung", "running_ms": 125_000}
IDLE = {"state": "idle", "running": 0}


def serve(app, *workers, **report):
    app.store.publish("m", {"id": "m", "queues": ["default"], "processes": 1, "workers": workers, **report}, 3_600_000)


def problems(app):
    inspection = Inspection.read(app.store, app.settings)
    return list_problems(inspection, run_checks(inspection, reads=True))


def kinds(app):
    return [one.kind for one in problems(app)]


def test_backlog_that_grows_behind_a_rate_names_the_limit_without_its_key(app, jobs):
    serve(app, BUSY)
    app.limited.enqueue_many([("secret",)] * 10)
    jobs.run_pending()
    samples.record(app.store, "default")
    assert problems(app) == []
    jobs.advance(10)
    app.limited.enqueue_many([("secret",)] * 15)
    jobs.run_pending()
    [problem] = problems(app)
    assert (problem.kind, problem.subject) == ("limited", "limited")
    assert problem.text == (
        "the backlog of queue default is growing behind the limit of one key of limited (rate 1/1h), "
        "with 24 jobs waiting for up to 10s"
    )
    assert "`batchq limits set default limited:KEY --rate RATE`" in problem.advice
    page = connect(app).text("/")
    assert (problem.sentences[0] in page, "secret" in page) == (True, False)


def test_backlog_that_shrinks_is_a_problem_only_after_a_minute(app, jobs):
    serve(app, IDLE)
    app.job(name="call", rate="1/s")(lambda: None).enqueue_many([()] * 100)
    for seconds, expected in ((10, []), (52, ["limited"])):
        samples.record(app.store, "default")
        jobs.run_for(seconds)
        assert kinds(app) == expected
    assert "waits behind the limit of call (rate 1/1s)" in problems(app)[0].text


@pytest.mark.parametrize(
    ("workers", "report", "expected"),
    [
        ([HUNG], {}, ["long_job"]),
        ([HUNG], {"concurrency": 10}, ["long_job"]),
        ([HUNG], {"concurrency": 100}, []),
        ([HUNG, BUSY, BUSY], {}, ["busy_workers"]),
        ([HUNG, IDLE], {}, []),
        ([HUNG], {"state": "quiet"}, ["quiet_pools"]),
        ([BUSY, IDLE | {"dedicated": "hooks"}], {"dedicated": {"hooks": {"processes": 1}}}, ["busy_workers"]),
    ],
)
def test_pending_jobs_are_explained_by_the_workers_of_their_queue(app, jobs, backend, workers, report, expected):
    serve(app, *workers, **report)
    app.echo.enqueue_many([()] * 30)
    assert "long_job" not in kinds(app)
    backend.advance(10_000)
    assert kinds(app) == expected
    names_job = any("job hung (echo) has run for 2m5s" in one.text for one in problems(app))
    assert names_job == (HUNG in workers and expected in (["long_job"], ["busy_workers"]))
    app.pause("default")
    assert set(kinds(app)) <= {"paused", "quiet_pools"}


def test_people_read_of_a_hung_job_once_although_it_holds_up_several_queues():
    found = [Finding("warn", "workers", "", "", "long_job", queue, job) for queue, job in ("a1", "b1", "c2")]
    assert [(one.queue, one.subject) for one in without_repeats(found)] == [("a", "1"), ("c", "2")]


def test_hung_job_that_holds_a_limit_is_named(app, jobs, backend):
    found = []

    @app.job(name="single", limit=1)
    def single():
        if not found:
            found.append(None)
            single.enqueue()
            jobs.run_pending()
            backend.advance(10_000)
            serve(app, HUNG | {"handler": "single"}, IDLE)
            found.extend(problems(app))

    single.enqueue()
    jobs.run_pending()
    assert "limit of single (limit 1), with 1 job waiting for 10s, and job hung" in found[1].text


def test_hung_workers_behind_a_rate_are_named_instead_of_the_limit(app, jobs, backend):
    app.limited.enqueue_many([("key",)] * 10)
    jobs.run_pending()
    app.echo.enqueue()
    backend.advance(70_000)
    serve(app, HUNG | {"place": Place(("take_lock (tasks.py:9)",)).as_dict()})
    [problem] = problems(app)
    assert (problem.kind, problem.subject) == ("long_job", "hung")
    assert "has run for 2m5s and is in take_lock (tasks.py:9)" in problem.text


@pytest.mark.parametrize("is_longest", [True, False])
def test_hung_head_of_a_sequence_is_named_after_a_minute(app, jobs, is_longest):
    book = app.job(name="book", sequence="account")(lambda: None)
    first, *_ = [book.enqueue().id for _ in range(3)]
    app.store.register("default", "w", 60_000)
    app.store.claim("default", "w", 1, 0)
    for running_ms, expected in ((59_000, []), (61_000, [first])):
        call = {"queue": "default", "job": first, "running_ms": running_ms}
        serve(app, HUNG | (call if is_longest else {}) | {"calls": [call]}, IDLE)
        assert [one.subject for one in problems(app)] == expected
    assert "with 2 jobs of its sequence waiting" in problems(app)[0].text


def test_running_pool_reports_its_hung_job(rig, monkeypatch):
    monkeypatch.setattr(backlogs, "MIN_WAIT_MS", 0)
    monkeypatch.setattr(backlogs, "LONG_JOB_MS", 0)
    rig.app("@app.job\ndef hang():\n    hold()\n")
    hung = rig.enqueue("hang")
    rig.start()
    rig.until_counts(active=1)
    rig.enqueue_many("hang", [()] * 3)
    with App(rig.url, prefix=rig.prefix, fallback=False) as app:
        [problem] = rig.until(lambda: [one for one in problems(app) if one.kind == "long_job"], "the job is named")
        assert (problem.subject, f"batchq cancel -q default {hung}" in problem.advice) == (hung, True)
        assert f'href="./job?id={hung}"' in connect(app).html("/")
    rig.release()


def test_parked_job_can_be_edited_only_if_its_arguments_are_the_cause(app, jobs):
    serve(app)
    app.store.enqueue("default", [NewJob("misfit", pack_row("die"))])
    app.enqueue("missing")
    jobs.run_pending()
    assert {one.subject: "edit their arguments" in one.advice for one in problems(app)} == {
        "die": True,
        "missing": False,
    }
    assert "a deployment or an edit of its arguments" in connect(app).text("/job?id=misfit")


@pytest.mark.filterwarnings("ignore:.*failed rows")
def test_only_the_latest_import_of_each_name_is_reported(app, jobs, backend, tmp_path):
    save = app.job(name="save")(lambda qty, note: None)

    def load(name, last_row):
        (tmp_path / "rows.csv").write_text("qty,note\n" + f"1,{name}\n" * 20 + last_row)
        imported = app.import_file(tmp_path / "rows.csv", save, name=name, types="qty:int", restart=True)
        jobs.run_pending()
        backend.advance(1000)
        return imported.id

    load("stock", "x,a\n")
    prices = load("prices", "x,b\n")
    assert sorted(one.text for one in problems(app)) == [
        f"the latest import of {name} has 1 failed row" for name in ("prices", "stock")
    ]
    load("stock", "2,a\n")
    assert [(one.kind, one.subject) for one in problems(app)] == [("failed_import", prices)]
    assert f'href="./imports?id={prices}"' in connect(app).html("/")


def test_backlog_behind_many_keys_names_their_handler_and_does_not_delay_the_checks_of_top(app, jobs, backend):
    serve(app, IDLE)
    app.limited.enqueue_many([(f"user{number}",) for number in range(200)] * 2)
    app.job(name="report", rate="1/h")(lambda: None).enqueue_many([()] * 4)
    jobs.run_pending()
    backend.advance(10_000)
    inspection = Inspection.read(app.store, app.settings)
    [problem] = backlogs.backlog_causes(inspection, "default")
    assert (problem.subject, inspection.commands < 50) == ("limited", True)


def test_backlog_behind_an_open_circuit_is_not_blamed_on_another_limit(app, jobs, backend):
    serve(app, IDLE)
    app.open_circuit("limited:down", "default", 3600)
    app.limited.enqueue_many([("down",)] * 30)
    jobs.run_pending()
    backend.advance(10_000)
    app.job(name="call", rate="1/h")(lambda: None).enqueue_many([()] * 2)
    jobs.run_pending()
    assert kinds(app) == ["open_circuits"]


@pytest.mark.filterwarnings("ignore:.*failed rows")
def test_import_is_no_longer_reported_once_its_dead_rows_are_purged(app, jobs, backend, tmp_path):
    @app.job(name="save", max_attempts=1)
    def save(qty, note):
        assert note != "bad"

    (tmp_path / "rows.csv").write_text("qty,note\n" + "1,good\n" * 20 + "1,bad\n")
    app.die.enqueue("earlier")
    app.import_file(tmp_path / "rows.csv", save)
    jobs.run_pending()
    backend.advance(1000)
    app.die.enqueue("later")
    jobs.run_pending()
    assert kinds(app) == ["failed_import"]
    assert app.purge(state="dead", job="save") == 1
    assert kinds(app) == []


def test_burst_of_jobs_is_not_a_growing_backlog(app, jobs):
    serve(app, IDLE)
    samples.record(app.store, "default")
    app.job(name="call", rate="1/s")(lambda: None).enqueue_many([()] * 30)
    jobs.run_for(8)
    assert kinds(app) == []
