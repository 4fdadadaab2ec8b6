"""A task that is blocked outside a wait when its job is cancelled also compensates, or else the job is dead."""

import asyncio
import contextlib
import contextvars

import pytest

from batchq import JobCancelled, State, current_job
from tests.features.steps.joins import anyio_group, gather, group, group_whose_body_waits, one_by_one


@pytest.fixture(autouse=True)
def short_delay(monkeypatch):
    monkeypatch.setattr("batchq.features.steps.concurrent.MAX_DELAY_S", 0.01)


@pytest.fixture
def cancel(app, harness):
    def cancel(handler):
        ref = app.job(durable=True, max_attempts=1)(handler).enqueue()
        harness.run_pending()
        app.cancel(ref.id)
        harness.run_for(120)
        return ref.get()

    return cancel


@pytest.fixture
def refund_if_cancelled(note):
    async def refund_if_cancelled(name, awaitable):
        try:
            await awaitable
        except JobCancelled:
            await current_job().asleep(f"settle {name}", 10)
            await current_job().astep(f"refund {name}", note, f"refund {name}")
            raise

    return refund_if_cancelled


async def directly(name):
    await current_job().await_for(name)


async def in_subtasks(name):
    await asyncio.gather(directly(name), current_job().asleep(name, "7d"))


@pytest.mark.parametrize("confirm", [directly, in_subtasks])
@pytest.mark.parametrize("charges_first", [False, True])
@pytest.mark.parametrize("join", [asyncio.gather, gather, group, anyio_group, one_by_one])
def test_tasks_behind_a_semaphore_compensate(cancel, refund_if_cancelled, note, calls, join, charges_first, confirm):
    async def book(name, semaphore):
        if charges_first:
            await current_job().astep(f"charge {name}", note, f"charge {name}")
        async with semaphore:
            if not charges_first:
                await current_job().astep(f"charge {name}", note, f"charge {name}")
            await refund_if_cancelled(name, confirm(name))

    async def trip():
        semaphore = asyncio.Semaphore(1)
        await join(*(book(name, semaphore) for name in "abc"))

    assert cancel(trip) is None
    # A task group cancels a task that has not begun.
    names = "abc" if charges_first or "charge c" in calls else "ab"
    assert sorted(calls) == [f"{action} {name}" for action in ("charge", "refund") for name in names]


def test_a_task_behind_a_semaphore_starts_no_child(app, cancel, note, calls):
    @app.job(durable=True)
    def child(name):
        current_job().step("start", note, name)
        current_job().wait_for("never")

    async def parent():
        async def limited(call):
            with contextlib.closing(call):
                async with semaphore:
                    await call

        semaphore = asyncio.Semaphore(1)
        try:
            await asyncio.gather(*(limited(current_job().ainvoke(name, child, name)) for name in "abc"))
        except JobCancelled:
            await current_job().astep("mail", note, "mail")
            raise

    assert (cancel(parent), calls, list(app.jobs(state="delayed"))) == (None, ["a", "mail"], [])


def test_a_task_compensates_for_a_shielded_wait(cancel, refund_if_cancelled, calls):
    async def trip():
        await asyncio.gather(directly("taxi"), refund_if_cancelled("hotel", asyncio.shield(directly("hotel"))))

    assert (cancel(trip), calls) == (None, ["refund hotel"])


@pytest.mark.parametrize("join", [asyncio.gather, gather, group, anyio_group, one_by_one])
def test_a_task_with_a_step_that_stays_blocked_leaves_the_job_dead(cancel, refund_if_cancelled, calls, join):
    async def book_hotel():
        asyncio.current_task().set_name("hotel")
        await current_job().astep("charge", int)
        await asyncio.Queue().get()

    async def trip():
        await join(refund_if_cancelled("taxi", directly("taxi")), book_hotel())

    job = cancel(trip)
    assert (job.state, job.errors[0]["error"][:16], calls) == (State.DEAD, "The task 'hotel'", ["refund taxi"])


def test_a_handler_can_cancel_a_task_that_is_idle_after_its_compensation(cancel, note, calls):
    async def work(queue):
        while True:
            name = await queue.get()
            try:
                await directly(name)
            except JobCancelled:
                await current_job().astep(f"refund {name}", note, "refund")
            queue.task_done()

    async def trip():
        queue = asyncio.Queue()
        queue.put_nowait("hotel")
        worker = asyncio.create_task(work(queue), name="worker")
        await queue.join()
        worker.cancel()
        await asyncio.gather(worker, return_exceptions=True)

    job = cancel(trip)
    assert (job.errors[0]["error"][:17], calls) == ("The task 'worker'", ["refund"])


@pytest.mark.parametrize("join", [asyncio.gather, gather, group])
def test_a_background_task_that_makes_no_call_is_left_alone(cancel, calls, join):
    async def serve():
        await join(asyncio.Event().wait(), asyncio.Event().wait())

    async def cancel_as_another_job(task):
        asyncio.get_running_loop().call_soon(task.cancel, context=contextvars.Context())
        await asyncio.wait([task])
        calls.append(task.cancelled())

    async def trip():
        first, second = asyncio.create_task(serve()), asyncio.create_task(serve())
        try:
            await directly("hotel")
        except JobCancelled:
            await current_job().astep("stop", cancel_as_another_job, first)
            raise
        return second

    assert (cancel(trip), calls) == (None, [True])


def test_a_task_that_waits_for_its_turn_to_compensate_is_not_cancelled(cancel, note, calls):
    async def book_hotel():
        try:
            await gather(directly("room"), directly("breakfast"))
        except JobCancelled:
            await current_job().astep("refund", note, "refund")
            raise

    async def trip():
        await group_whose_body_waits(directly("taxi"), book_hotel())

    assert (cancel(trip), calls) == (None, ["refund"])
