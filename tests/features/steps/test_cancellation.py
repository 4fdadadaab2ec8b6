"""A durable job can compensate when it is cancelled."""

import asyncio
import contextvars

import pytest

from batchq import Dead, JobCancelled, JobTimeout, ResultCode, State, current_job, fixed
from tests.features.steps.joins import (
    anyio_group,
    as_completed,
    gather,
    gather_after_other_work,
    gather_groups,
    gather_nested,
    gather_of_groups,
    gather_with_timeout,
    group,
    group_of_gathers,
    group_whose_body_waits,
    nested_gather,
    one_by_one,
    race,
    race_coroutines,
    wait,
)
from tests.support.ordering import let_other_tasks_run


@pytest.fixture
def order(app, note, calls):
    def refund(failures):
        calls.append("refund")
        if calls.count("refund") <= failures:
            raise OSError

    def order(failures=0, reraises=True):
        job = current_job()
        job.step("charge", note, "charge")
        try:
            job.wait_for("approval")
            job.step("ship", note, "ship")
            job.sleep("review", "7d")
        except JobCancelled:
            job.step("refund", refund, failures)
            job.sleep("settle", 60)
            job.step("mail", note, "mail")
            if reraises:
                raise

    return lambda **options: app.job(**{"durable": True, "backoff": fixed(1), "max_attempts": 3} | options)(order)


@pytest.mark.parametrize("reraises", [False, True])
def test_the_compensation_is_retried_and_the_job_ends_as_cancelled(app, harness, order, calls, reraises):
    ref = order(result=True).enqueue(2, reraises)
    harness.run_pending()
    assert app.cancel(ref.id) is ResultCode.MARKED
    ref.signal("approval")
    harness.run_for(30)
    assert app.cancel(ref.id) is ResultCode.MARKED
    assert [step.state for step in app.steps(ref.id).steps] == ["completed", "cancelled", "completed", "waiting"]
    assert harness.run_for(60)[-1].word is ResultCode.CANCELLED
    assert (calls, ref.status()) == (["charge", "refund", "refund", "refund", "mail"], None)


def test_a_signal_before_the_cancellation_is_received_and_the_next_wait_raises(app, harness, order, calls):
    ref = order().enqueue()
    harness.run_pending()
    ref.signal("approval")
    app.cancel(ref.id)
    harness.run_for(120)
    assert calls == ["charge", "ship", "refund", "mail"]


def test_a_compensation_that_fails_leaves_the_job_dead_and_can_be_requeued(app, harness, order, calls):
    ref = order().enqueue(3)
    harness.run_pending()
    app.cancel(ref.id)
    harness.run_for(120)
    assert ref.status() is State.DEAD
    app.requeue(ref.id)
    harness.run_for(120)
    assert (ref.status(), calls[4:]) == (None, ["refund", "mail"])


@pytest.mark.parametrize("how", ["not started", "not durable", "purged"])
def test_other_jobs_are_deleted_at_once(app, harness, order, calls, how):
    ref = order(durable=how != "not durable").enqueue()
    if how != "not started":
        harness.run_pending()
    if how == "purged":
        app.purge(state="delayed")
    else:
        assert app.cancel(ref.id) is ResultCode.CANCELLED
    harness.run_for(120)
    assert (ref.status(), "refund" in calls) == (None, False)


def test_a_job_that_starts_again_does_nothing_if_it_is_cancelled_first(app, harness, order, calls):
    ref = order(result="30d").enqueue()
    ref.signal("approval")
    harness.run_for("7d")
    app.requeue(ref.id)
    app.cancel(ref.id)
    harness.run_pending()
    assert (ref.status(), calls) == (None, ["charge", "ship"])


JOINS = [gather, gather_nested, gather_with_timeout, gather_groups, gather_after_other_work, wait, race]


@pytest.mark.parametrize("join", JOINS)
def test_a_cancellation_is_not_taken_for_the_result_of_a_task(app, harness, note, calls, join):
    @app.job(durable=True)
    async def order():
        job = current_job()
        try:
            await join(*map(asyncio.create_task, (job.await_for("approval"), job.asleep("embargo", "7d"))))
            await job.astep("ship", note, "ship")
        except* JobCancelled:
            await job.astep("refund", note, "refund")
            await job.asleep("settle", 60)
            await job.astep("mail", note, "mail")

    ref = order.enqueue()
    harness.run_pending()
    app.cancel(ref.id)
    assert (harness.run_for(120)[-1].word, calls) == (ResultCode.CANCELLED, ["refund", "mail"])


JOINS_OF_COROUTINES = [gather, asyncio.gather, group, as_completed, race_coroutines, nested_gather, gather_of_groups]
JOINS_OF_COROUTINES += [group_of_gathers, group_whose_body_waits, one_by_one, anyio_group]


@pytest.mark.parametrize("join", JOINS_OF_COROUTINES)
def test_joined_tasks_finish_their_compensations_before_the_cancellation_is_raised(app, harness, note, calls, join):
    errors = [OSError("try again")]

    def undo(name):
        if name == "flight" and errors:
            raise errors.pop()
        note(name)

    async def book(name, delay):
        job = current_job()
        try:
            await job.await_for(name)
        except JobCancelled:
            await job.asleep(f"before {name}", delay)
            await job.astep(f"undo {name}", undo, name)
            raise

    @app.job(durable=True, backoff=fixed(1))
    async def trip():
        job = current_job()
        try:
            await join(job.await_for("approval"), book("hotel", 10), book("flight", 20))
        except* JobCancelled:
            await gather(job.astep("mail", note, "mail"), job.asleep("settle", 10))
            await job.astep("close", note, "close")

    ref = trip.enqueue()
    harness.run_pending()
    app.cancel(ref.id)
    assert (harness.run_for(120)[-1].word, calls) == (ResultCode.CANCELLED, ["hotel", "flight", "mail", "close"])


@pytest.mark.gate
@pytest.mark.parametrize("failing", [["hotel"], ["flight"], ["hotel", "flight"]])
@pytest.mark.parametrize("join", JOINS_OF_COROUTINES)
def test_a_failed_compensation_is_not_taken_for_the_result_of_a_task(app, harness, note, calls, join, failing):
    def undo(name):
        if name in failing:
            raise Dead("no refund")

    async def book(name):
        try:
            await current_job().await_for(name)
        except JobCancelled:
            await current_job().astep(f"undo {name}", undo, name)
            raise

    @app.job(durable=True)
    async def trip():
        await join(book("hotel"), book("flight"))
        await current_job().astep("confirm", note, "confirm")

    ref = trip.enqueue()
    harness.run_pending()
    app.cancel(ref.id)
    harness.run_pending()
    assert (ref.status(), calls) == (State.DEAD, [])


async def book(name, *undo):
    job = current_job()
    try:
        await job.await_for(name)
    except JobCancelled:
        for function in undo:
            await job.astep(f"undo {name}", function)
        raise


def cancel_while_waiting(app, harness, handler):
    ref = app.job(durable=True, max_attempts=1)(handler).enqueue()
    harness.run_pending()
    app.cancel(ref.id)
    harness.run_pending()
    return ref.get()


@pytest.mark.parametrize("join", [asyncio.gather, group, nested_gather, group_whose_body_waits, race_coroutines])
def test_the_handler_keeps_its_resources_until_its_tasks_have_compensated(app, harness, calls, join):
    async def refund():
        await let_other_tasks_run()
        calls.append("refund")

    async def trip():
        try:
            await join(book("taxi"), book("hotel", refund, refund))
        finally:
            calls.append("close")

    assert (cancel_while_waiting(app, harness, trip), calls) == (None, ["close", "refund", "refund", "close"])


def test_a_task_that_nothing_waits_for_finishes_its_compensation(app, harness, calls):
    async def trip():
        hotel = asyncio.create_task(book("hotel", let_other_tasks_run, lambda: calls.append("refund")))
        await book("taxi")
        return hotel

    assert (cancel_while_waiting(app, harness, trip), calls) == (None, ["refund"])


def test_a_compensation_can_time_out_inside_its_step(app, harness, calls):
    async def refund():
        try:
            async with asyncio.timeout(0):
                await asyncio.Event().wait()
        except TimeoutError:
            calls.append("timed out")

    async def trip():
        await group(book("taxi"), book("hotel", refund))

    assert (cancel_while_waiting(app, harness, trip), calls) == (None, ["timed out"])


@pytest.mark.parametrize("join", [asyncio.gather, gather, group])
def test_a_compensation_that_the_worker_interrupts_is_not_taken_for_finished(app, harness, join):
    async def refund():
        await let_other_tasks_run()
        harness._runners[0].caller._cancelled_by = JobTimeout("timed out")
        tasks[-1].get_loop().call_soon(tasks[-1].cancel, context=contextvars.Context())
        await asyncio.Event().wait()

    async def trip():
        tasks.append(asyncio.current_task())
        await join(book("taxi"), book("hotel", refund))

    tasks = []
    assert cancel_while_waiting(app, harness, trip).errors[0]["kind"] == "JobTimeout"


@pytest.mark.parametrize("how", ["cancelled", "abandoned"])
def test_a_compensation_that_is_cut_short_leaves_the_job_dead(app, harness, monkeypatch, how):
    monkeypatch.setattr("batchq.features.steps.concurrent.MAX_DELAY_S", 0.01)

    async def book_hotel():
        try:
            await book("hotel")
        except JobCancelled:
            if how == "cancelled":
                asyncio.current_task().cancel()
            await asyncio.Event().wait()

    async def trip():
        hotel = asyncio.create_task(book_hotel(), name="hotel")
        await book("taxi")
        return hotel

    job = cancel_while_waiting(app, harness, trip)
    assert (job.state, job.errors[0]["error"][:16]) == (State.DEAD, "The task 'hotel'")


async def group_with_endless_task(*tasks):
    await group(*tasks, asyncio.Event().wait())


async def gather_shielded(*tasks):
    await gather(*map(asyncio.shield, tasks))


@pytest.mark.parametrize("join", [group_with_endless_task, gather_shielded])
def test_a_cancellation_is_raised_although_a_task_was_abandoned(app, harness, note, calls, monkeypatch, join):
    monkeypatch.setattr("batchq.features.steps.concurrent.MAX_DELAY_S", 0.01)

    @app.job(durable=True)
    async def order():
        job = current_job()
        try:
            await join(job.await_for("approval"), job.asleep("embargo", "7d"))
        except* JobCancelled:
            await job.astep("refund", note, "refund")

    ref = order.enqueue()
    harness.run_pending()
    app.cancel(ref.id)
    assert (harness.run_pending()[-1].word, calls) == (ResultCode.CANCELLED, ["refund"])


@pytest.mark.parametrize("join", [gather, wait, race])
def test_a_task_group_of_joins_is_suspended(app, harness, note, calls, join):
    async def approvals():
        await join(*(asyncio.create_task(current_job().asleep(name, 60)) for name in ("legal", "editor")))

    @app.job(durable=True)
    async def publish():
        await group(approvals())
        await current_job().astep("publish", note, "publish")

    ref = publish.enqueue()
    harness.run_for(59)
    assert (ref.status(), calls) == (State.DELAYED, [])
    harness.run_for(1)
    assert (ref.status(), calls) == (None, ["publish"])
