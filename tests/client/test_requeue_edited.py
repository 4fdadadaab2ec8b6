"""Requeueing a job with new arguments, on every store."""

from datetime import date

import pytest

from batchq import ConfigError, Dead, ResultCode, State, current_job
from batchq.client.jobs import requeue_edited
from batchq.errors import JobTooLarge
from batchq.job import Edit
from tests.dashboard.apps import make_app


@pytest.fixture
def app():
    with make_app() as app:
        yield app


@pytest.fixture
def divide(app):
    @app.job(name="divide", max_attempts=1, result=True)
    def divide(total, by=0, padding=""):
        return total // by

    return divide


def test_edited_job_keeps_its_id_errors_options_and_batch(app, divide, jobs):
    with app.batch() as batch:
        ref = divide.options(unique="a {{key}}", group="red", priority=3, expires=60).enqueue(12)
    jobs.run_pending()
    assert app.requeue(ref.id, kwargs={"by": 4, "padding": "x" * 2000}) is ResultCode.OK
    assert app.requeue(ref.id, args=[0]) is ResultCode.REFUSED
    assert not divide.options(unique="a {{key}}").enqueue(1).created
    jobs.advance(120)
    jobs.run_pending()
    job = app.get(ref.id)
    assert (job.result, job.args, job.group, job.priority) == (3, [12], "red", 3)
    assert [error["kind"] for error in job.errors] == ["ZeroDivisionError"]
    assert (batch.progress().completed, batch.progress().dead) == (1, 0)
    assert app.requeue("unknown", args=[1]) is ResultCode.UNKNOWN


def test_edited_step_continues_its_workflow(app, divide, jobs):
    with app.workflow("report") as flow:
        step = flow.add(divide, flow.add(app.echo, 12))
        last = flow.add(app.echo, step)
    jobs.run_pending()
    assert app.requeue(step.id, kwargs={"by": 6}) is ResultCode.OK
    jobs.run_pending()
    assert (last.result(timeout=0), flow.progress().state) == (2, "completed")


@pytest.mark.gate
def test_edited_job_gets_annotated_types_and_loses_its_checkpoint(app, jobs):
    seen = []

    @app.job(name="report")
    def report(day: date):
        seen.append((day, current_job().cursor))
        current_job().checkpoint(7)
        raise Dead("no data")

    ref = report.enqueue(date(2030, 1, 1))
    for args in (None, ["2030-02-02"]):
        jobs.run_pending()
        app.requeue(ref.id, args=args)
    jobs.run_pending()
    assert seen == [(date(2030, 1, 1), None), (date(2030, 1, 1), 7), (date(2030, 2, 2), None)]


def test_invalid_arguments_change_no_job(app, divide, jobs):
    first, second = divide.enqueue(1), divide.enqueue(2)
    jobs.run_pending()
    for edit in (Edit("text"), Edit(kwargs=[1]), Edit([float("nan")]), Edit(kwargs={1: 2}), Edit(["x" * 200])):
        with pytest.raises((ConfigError, JobTooLarge), match=second.id):
            requeue_edited(app.store, "default", {first.id: Edit([5]), second.id: edit}, 100)
    assert [job.args for job in app.jobs(state=State.DEAD)] == [[1], [2]]


def test_edit_that_the_handler_would_refuse_leaves_the_job_dead(app, jobs):
    @app.job(name="report")
    def report(day: date, pages=1):
        raise Dead("no data")

    ref = report.enqueue(date(2030, 1, 1))
    jobs.run_pending()
    for edit, message in (({"kwargs": {"page": 2}}, "page"), ({"args": []}, "day"), ({"args": ["May"]}, r"args\[0\]")):
        with pytest.raises(ConfigError, match=message):
            app.requeue(ref.id, **edit)
    assert (ref.get().state, ref.get().args) == (State.DEAD, ["2030-01-01"])
