"""A task that is blocked outside a wait when its job is cancelled also compensates, once it can go on."""

import asyncio
import contextlib
import contextvars
import math
import re

import anyio
import pytest

from batchq import JobCancelled, State, current_job
from tests.features.steps.joins import anyio_group, gather, group, group_whose_body_waits, one_by_one, race
from tests.support.ordering import let_other_tasks_run, work_until_waited_for
from tests.support.waiting import DEADLINE_S

JOINS = [asyncio.gather, gather, group, group_whose_body_waits, anyio_group, one_by_one]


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


@pytest.mark.gate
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
    started = "abc" if charges_first else "a"
    assert sorted(calls) == [f"{action} {name}" for action in ("charge", "refund") for name in started]


@pytest.mark.gate
@pytest.mark.parametrize("beside", [[], ["taxi"]])
@pytest.mark.parametrize("is_subtask_blocked", [False, True])
@pytest.mark.parametrize("join", JOINS)
def test_a_blocked_task_undoes_a_step_of_another_task(
    cancel, refund_if_cancelled, note, calls, join, is_subtask_blocked, beside
):
    async def charge(name):
        await current_job().astep(f"charge {name}", note, f"charge {name}")

    async def confirm(name, semaphore):
        async with semaphore:
            await directly(name)

    async def book(name, semaphore):
        await asyncio.create_task(charge(name))
        confirmation = confirm(name, semaphore)
        await refund_if_cancelled(name, gather(confirmation) if is_subtask_blocked else confirmation)

    async def trip():
        semaphore = asyncio.Semaphore(1)
        await join(*map(directly, beside), *(book(name, semaphore) for name in "abcd"))

    assert cancel(trip) is None
    assert sorted(calls) == [f"{action} {name}" for action in ("charge", "refund") for name in "abcd"]


@pytest.mark.parametrize("join", JOINS)
def test_an_unblocked_task_gets_time_to_reach_its_wait(cancel, note, calls, join, monkeypatch):
    async def book(name, semaphore):
        async with semaphore:
            if name != "a":
                await work_until_waited_for()
            try:
                await directly(name)
            except JobCancelled:
                monkeypatch.setattr("batchq.features.steps.concurrent.MAX_DELAY_S", DEADLINE_S)
                await current_job().astep(f"refund {name}", note, name)
                raise

    async def trip():
        semaphore = asyncio.Semaphore(1)
        await join(*(book(name, semaphore) for name in "abc"))

    assert (cancel(trip), calls) == (None, ["a", "b", "c"])


async def beside_a_task(name):
    heartbeat = asyncio.create_task(asyncio.Event().wait())
    try:
        await directly(name)
    finally:
        heartbeat.cancel()
        await asyncio.wait([heartbeat])


async def in_a_race(name):
    heartbeat = asyncio.create_task(asyncio.Event().wait())
    try:
        await race(heartbeat, asyncio.create_task(directly(name)))
    finally:
        heartbeat.cancel()


async def beside_a_task_of_a_group(name):
    try:
        await group_whose_body_waits(directly(name), asyncio.Event().wait())
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None


@pytest.mark.gate
@pytest.mark.parametrize("slots", [1, 3])
@pytest.mark.parametrize("confirm", [beside_a_task, in_a_race, beside_a_task_of_a_group])
@pytest.mark.parametrize("join", JOINS)
def test_tasks_stop_their_background_tasks_and_compensate(cancel, refund_if_cancelled, calls, join, confirm, slots):
    async def book(name, semaphore):
        async with semaphore:
            await refund_if_cancelled(name, confirm(name))

    async def trip():
        semaphore = asyncio.Semaphore(slots)
        await join(directly("taxi"), *(book(name, semaphore) for name in "abc"))

    assert (cancel(trip), sorted(calls)) == (None, ["refund a", "refund b", "refund c"])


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
def test_a_task_with_a_step_that_stays_blocked_is_reported(cancel, refund_if_cancelled, calls, join, caplog):
    async def book_hotel():
        asyncio.current_task().set_name("hotel")
        await current_job().astep("charge", int)
        await asyncio.Queue().get()

    async def trip():
        await join(refund_if_cancelled("taxi", directly("taxi")), book_hotel())

    job = cancel(trip)
    assert calls == ["refund taxi"]
    if join is one_by_one:
        # Nothing waits for the task, so it may be an idle reader of a queue.
        assert job is None
        assert re.search("The task 'hotel' .* did not get JobCancelled", caplog.text)
    else:
        assert (job.state, job.errors[0]["error"][:16]) == (State.DEAD, "The task 'hotel'")


def test_a_compensation_in_an_anyio_group_can_use_anyio(cancel, calls):
    async def refund():
        await let_other_tasks_run()
        async with anyio.Lock():
            calls.append("refund")

    async def book_hotel():
        try:
            await directly("hotel")
        except JobCancelled:
            await current_job().astep("refund", refund)
            raise

    async def trip():
        await anyio_group(directly("taxi"), book_hotel())

    assert (cancel(trip), calls) == (None, ["refund"])


@pytest.mark.parametrize("join", [anyio_group, group])
def test_tasks_that_anyio_would_cancel_at_once_leave_the_job_dead(cancel, note, calls, join):
    async def book_hotel():
        try:
            await directly("hotel")
        except JobCancelled:
            await current_job().asleep("settle", 1)
            await join(current_job().astep("refund", note, "refund"))
            raise

    async def trip():
        await anyio_group(directly("taxi"), book_hotel())

    job = cancel(trip)
    if join is group:
        assert (job, calls) == (None, ["refund"])
    else:
        assert (job.state, "Start it with asyncio.TaskGroup" in job.errors[0]["error"]) == (State.DEAD, True)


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


def test_a_gather_raises_after_the_tasks_that_were_unblocked(cancel, note, calls, monkeypatch):
    async def book(name, in_order, semaphore):
        async with in_order:
            await current_job().astep(f"begin {name}", int)
        async with semaphore:
            if name != "a":
                monkeypatch.setattr("batchq.features.steps.concurrent.MAX_DELAY_S", DEADLINE_S)
                await let_other_tasks_run()
            await current_job().astep(f"charge {name}", note, name)
            await directly(name)

    async def trip():
        in_order, semaphore = asyncio.Lock(), asyncio.Semaphore(1)
        try:
            await asyncio.gather(*(book(name, in_order, semaphore) for name in "abc"))
        except JobCancelled:
            await current_job().astep("refund", note, "".join(calls))
            raise

    assert (cancel(trip), calls) == (None, ["a", "b", "c", "abc"])


def test_the_background_tasks_of_unblocked_tasks_cause_no_delay(cancel, caplog):
    async def book(name, semaphore):
        async with semaphore:
            if name == "b":
                caplog.clear()
            await beside_a_task(name)

    async def trip():
        semaphore = asyncio.Semaphore(1)
        await asyncio.gather(*(book(name, semaphore) for name in "abc"))

    assert (cancel(trip), "task_abandoned" in caplog.text) == (None, False)


@pytest.mark.parametrize("slots", [1, 3])
@pytest.mark.parametrize("join", [asyncio.gather, group])
def test_a_requeue_retries_a_compensation_although_other_tasks_went_on(app, harness, cancel, note, calls, join, slots):
    def refund(name):
        if name in refused:
            raise OSError
        note(name)

    async def book(name, semaphore):
        async with semaphore:
            try:
                await directly(name)
            except JobCancelled:
                await current_job().asleep(f"settle {name}", 1 + "abc".index(name))
                await current_job().astep(f"refund {name}", refund, name)
                raise

    async def trip():
        semaphore = asyncio.Semaphore(slots)
        await join(*(book(name, semaphore) for name in "abc"))

    refused = {"a"}
    job = cancel(trip)
    assert (job.state, calls) == (State.DEAD, ["b", "c"])
    refused.clear()
    app.requeue(job.id)
    harness.run_for(120)
    assert (app.get(job.id), calls) == (None, ["b", "c", "a"])


@pytest.mark.parametrize("join", [asyncio.gather, group])
def test_a_requeue_retries_a_child_whose_death_unblocked_another_task(app, harness, note, calls, join, monkeypatch):
    monkeypatch.setattr("batchq.features.steps.concurrent.MAX_DELAY_S", 0.01)

    @app.job(max_attempts=1)
    def pay(name):
        if name in refused:
            raise OSError
        note(name)

    async def limited(name, semaphore):
        async with semaphore:
            await current_job().ainvoke(name, pay, name)

    @app.job(durable=True)
    async def parent():
        semaphore = asyncio.Semaphore(1)
        await join(*(limited(name, semaphore) for name in "abc"))

    refused, ref = {"b"}, parent.enqueue()
    harness.run_for(60)
    refused.clear()
    app.requeue(ref.id)
    harness.run_for(60)
    assert (ref.status(), sorted(calls)) == (None, ["a", "b", "c"])


def test_a_compensation_keeps_its_own_anyio_deadline(cancel, calls):
    async def notify():
        calls.append(math.isfinite(anyio.current_effective_deadline()))

    async def trip():
        with contextlib.suppress(JobCancelled):
            await directly("hotel")
        with anyio.move_on_after(3600):
            await current_job().astep("notify", notify)

    assert (cancel(trip), calls) == (None, [True])
