"""A job is suspended only when none of its tasks is at work, and never goes on as if a wait had ended."""

import asyncio
import sys
from contextlib import suppress

import pytest

from batchq import State, current_job
from batchq.features.steps import concurrent
from tests.features.steps.joins import as_completed, group
from tests.support.ordering import work_until_waited_for
from tests.support.waiting import DEADLINE_S


@pytest.fixture(params=["asyncio", "uvloop"])
def run(request, app):
    """Return a function that runs an async handler until it is suspended or has ended."""
    factory = pytest.importorskip("uvloop").new_event_loop if request.param == "uvloop" else None

    async def run_job(function, options):
        async with app.testing() as harness:
            ref = app.job(**{"durable": True, "result": True} | options)(function).enqueue()
            await harness.arun_pending()
            return ref.get()

    def run(function, **options):
        with asyncio.Runner(loop_factory=factory) as runner:
            return runner.run(run_job(function, options))

    return run


async def by_gather(*parts):
    await asyncio.gather(asyncio.gather(parts[0]), *parts[1:], return_exceptions=True)


async def by_wait(*parts):
    await asyncio.wait(map(asyncio.create_task, parts))


async def by_timeout(*parts):
    await asyncio.wait_for(by_gather(*parts), 3600)


@pytest.mark.parametrize("join", [by_gather, by_wait, group, as_completed, by_timeout])
def test_a_request_is_sent_before_the_job_waits_for_its_answer(run, note, calls, join, caplog):
    async def request():
        await work_until_waited_for()
        await asyncio.wait_for(asyncio.get_running_loop().run_in_executor(None, int), DEADLINE_S)
        await current_job().astep("send", note, "sent")

    async def work():
        await join(current_job().await_for("answer"), request())
        calls.append("went on")

    assert (run(work).waits_for, calls, caplog.text) == (("answer",), ["sent"], "")


def test_a_task_that_a_step_has_started_does_not_delay_the_suspension(run, caplog):
    tasks = []

    async def connect():
        tasks.append(asyncio.create_task(asyncio.Event().wait()))

    async def work():
        await current_job().astep("connect", connect)
        await current_job().await_for("answer")

    assert (run(work).waits_for, caplog.text) == (("answer",), "")


def test_a_task_that_never_ends_is_reported(run, caplog, monkeypatch):
    monkeypatch.setattr(concurrent, "MAX_DELAY_S", 0.01)

    async def work():
        task = asyncio.create_task(asyncio.Event().wait(), name="keepalive")
        try:
            await current_job().await_for("answer")
        finally:
            assert not task.cancelling()

    assert (run(work).waits_for, "'keepalive'" in caplog.text) == (("answer",), True)


@pytest.mark.parametrize("goes_on", [False, True])
@pytest.mark.parametrize("durable", [False, True])
def test_a_wait_that_is_not_awaited_ends_the_job(run, note, calls, goes_on, durable):
    lines = []

    async def work():
        current_job().await_for(lines.append(sys._getframe().f_lineno) or "approval")
        if goes_on:
            await current_job().astep("ship", note, "shipped")

    job = run(work, durable=durable)
    assert (job.state, calls) == (State.DEAD, [])
    assert f"'approval' at {__file__}:{lines[0]} was never awaited" in job.errors[0]["error"]


def test_a_wait_may_be_cancelled_before_it_starts_or_be_returned(run):
    async def work():
        asyncio.create_task(current_job().await_for("unused")).cancel()
        await asyncio.sleep(0)
        return current_job().await_for("approval")

    assert run(work).waits_for == ("approval",)


@pytest.mark.parametrize("goes_on", [False, True])
@pytest.mark.parametrize("durable", [False, True])
def test_a_swallowed_suspension_is_an_error_that_names_its_line(app, harness, note, calls, caplog, goes_on, durable):
    lines = []

    @app.job(durable=durable)
    def work():
        with suppress(BaseException):
            current_job().wait_for(lines.append(sys._getframe().f_lineno) or "approval")
        if goes_on:
            current_job().step("ship", note, "shipped")

    ref = work.enqueue()
    harness.run_pending()
    assert (ref.status(), calls) == (State.DEAD if durable else State.DELAYED, [])
    assert f"suspended at {__file__}:{lines[0]}," in caplog.text


def test_a_step_in_a_finally_block_swallows_nothing(app, harness, note, calls):
    @app.job(durable=True)
    def work():
        try:
            current_job().sleep("pause", 1)
        finally:
            current_job().step("clean up", note, "cleaned")

    work.enqueue()
    assert (len(harness.run_for(2)), calls) == (2, ["cleaned"])
