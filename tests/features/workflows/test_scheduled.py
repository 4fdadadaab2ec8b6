"""Schedules with `overlap=False` whose runs submit workflows or cannot start."""

import asyncio

import pytest

from batchq import current_job, fixed
from batchq.features.schedules.queries import ScheduleError, list_schedules, run_schedule


@pytest.fixture
def nightly(app):
    """A scheduled handler that submits one workflow for each delay in `app.delays`."""
    app.delays, app.fails_once = [25], False

    @app.job(backoff=fixed(1))
    def nightly():
        for number, delay in enumerate(app.delays):
            with app.workflow(idempotency_key=f"{current_job().id}/{number}") as flow:
                flow.add("collect", flow.add(app.call("echo").options(delay=delay), delay))
        assert not app.fails_once or current_job().attempt > 1

    app.schedule(nightly, every=10, overlap=False)


def counts(app):
    [info] = list_schedules(app.store)
    return info.runs, info.overlapped


@pytest.mark.parametrize("delays", [[25], [25, 1], [1, 25]])
def test_ticks_are_skipped_until_the_runs_workflows_end(app, nightly, jobs, delays):
    app.delays = delays
    jobs.run_for(39)
    assert (counts(app), sorted(app.ran)) == ((1, 2), sorted(delays))
    jobs.run_for(1)
    assert counts(app) == (2, 2)
    with pytest.raises(ScheduleError, match=r"workflow \w+ is unfinished"):
        run_schedule(app.store, "nightly")


def test_a_retried_run_submits_its_workflow_once(app, nightly, jobs):
    app.fails_once = True
    jobs.run_for(39)
    assert (counts(app), app.ran, len(list(app.workflows()))) == ((1, 2), [25], 1)


@pytest.mark.parametrize("end", ["fails", "is cancelled"])
def test_failed_or_cancelled_workflow_does_not_block_the_next_run(app, nightly, jobs, end):
    jobs.run_for(15)
    [stats] = app.workflows()
    if end == "fails":
        assert app.cancel(f"{stats.id}.0") == "cancelled"
    else:
        assert app.get_workflow(stats.id).cancel()
    jobs.run_for(5)
    assert counts(app) == (2, 0)


def test_workflow_of_an_async_handler_blocks_the_next_run_only_without_overlap(app):
    @app.job
    async def start():
        await asyncio.sleep(0)
        async with app.workflow() as flow:
            flow.add(app.call("echo").options(delay=100), current_job().schedule)

    app.schedule(start, every=10, name="single", overlap=False)
    app.schedule(start, every=10, name="overlapping")
    with app.testing() as jobs:
        jobs.run_for(30)
        assert {info.name: info.runs for info in list_schedules(app.store)} == {"single": 1, "overlapping": 3}


@pytest.mark.parametrize(("handler", "reason"), [("removed", "no_handler"), ("changed", "bad_arguments")])
def test_a_run_that_no_worker_can_start_waits_only_until_the_next_tick(app, handler, reason):
    app.schedule(app.call(handler), every=60, args=[1], name="single", overlap=False)
    app.schedule(app.call(handler), every=60, args=[1], name="overlapping")
    app.job(name="changed")(lambda: None)
    with app.testing() as jobs:
        jobs.run_for(90)
        assert list(app.jobs(state="dead")) == []
        jobs.run_for(31)
        [dead] = app.jobs(state="dead")
        assert (dead.id.partition("@")[0], dead.reason) == ("single", reason)
        assert [(info.runs, info.overlapped) for info in list_schedules(app.store)] == [(2, 0)] * 2
