"""Replays that could take another branch, repeat a step, or park a job whose code has not changed."""

import asyncio
import contextvars
import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass

import pytest

from batchq import App, BatchqError, JobTimeout, SignalTimeout, State, context, current_job, fixed
from batchq.core.reporting.status import needs_deployment
from tests.support.ordering import let_other_tasks_run
from tests.support.waiting import DEADLINE_S, until


def state(ref):
    job = ref.get()
    why = job.errors[0]["error"][:150] if job.errors else ""
    return "completed" if job.state is State.COMPLETED else f"{needs_deployment(job) or job.state}: {why}"


@pytest.mark.gate
@pytest.mark.parametrize("uses_patched", [False, True])
def test_wait_added_in_one_branch_does_not_refund_a_shipped_order(app, harness, calls, uses_patched):
    new = []

    async def order():
        job = current_job()
        try:
            if new and (not uses_patched or await job.apatched("fraud")):
                await job.await_for("fraud check", timeout=60)
        except SignalTimeout:
            await job.astep("refund", calls.append, "refund")
            return
        await job.astep("ship", calls.append, "ship")

    async def invoice():
        await current_job().asleep("grace", 10)
        await current_job().asleep("review", 3600)

    @app.job(durable=True, result=True)
    async def work():
        await asyncio.gather(order(), invoice())

    work.enqueue()
    harness.run_for(100)
    new.append(1)
    harness.run_for(7200)
    assert calls == ["ship"]


@pytest.mark.parametrize("durable", [False, True])
def test_using_a_placeholder_does_not_start_a_compensation(app, harness, calls, durable):
    @app.job(durable=durable, result=True)
    def work():
        job = current_job()
        try:
            json.loads(job.step("ship", lambda: calls.append("ship") or json.dumps("x" * 300_000)))
        except TypeError, ValueError:
            job.step("refund", calls.append, "refund")

    work.enqueue()
    harness.run_for(60)
    assert calls == ["ship"]


def test_a_wait_that_is_assigned_without_await_is_no_approval(app, harness, calls):
    @app.job(durable=True)
    async def work():
        job = current_job()
        approved = job.await_for("approval")
        if approved:
            await job.astep("ship", calls.append, "ship")

    work.enqueue()
    harness.run_pending()
    assert calls == []


def test_a_checkpoint_loop_with_sleeps_is_not_parked(app, harness, calls):
    @app.job(durable=True, result=True)
    def work():
        job = current_job()
        for page in range(job.cursor or 0, 3):
            job.step(f"page {page}", calls.append, page)
            job.sleep(f"pause {page}", 10)
            job.checkpoint(page + 1)

    harness.yield_at_checkpoints = True  # As when a pool stops.
    ref = work.enqueue()
    harness.run_for(600)
    assert state(ref) == "completed"


def test_without_durable_a_polling_loop_goes_on(app, harness):
    ready = []

    @app.job(result=True)
    def work():
        job = current_job()
        while not ready:
            job.sleep("poll", 10)
        job.sleep("cooling off", 10)

    ref = work.enqueue()
    harness.run_for(25)
    ready.append(1)
    harness.run_for(600)
    assert state(ref) == "completed"


def test_threads_with_a_copied_context_are_not_parked(app, harness, calls):
    has_begun, has_saved = threading.Event(), threading.Event()

    def flaky():
        calls.append("a")
        has_begun.set()
        if calls.count("a") == 1:
            assert has_saved.wait(DEADLINE_S)
            raise ConnectionError

    def second():
        assert has_begun.wait(DEADLINE_S)
        has_begun.clear()
        current_job().step("b", calls.append, "b")
        has_saved.set()

    @app.job(durable=True, result=True, backoff=fixed(1))
    def work():
        with ThreadPoolExecutor(2) as pool:
            parts = (lambda: current_job().step("a", flaky), second)
            for future in [pool.submit(contextvars.copy_context().run, part) for part in parts]:
                future.result()

    ref = work.enqueue()
    harness.run_for(20)
    assert state(ref) == "completed"


def test_a_failure_in_a_thread_is_final_once_the_handler_has_refunded(app, harness, calls):
    def ship():
        calls.append("ship")
        if calls.count("ship") == 1:
            raise LookupError

    def mail():
        calls.append("mail")
        if calls.count("mail") == 1:
            raise ConnectionError

    @app.job(durable=True, result=True, dead_on=LookupError, backoff=fixed(1))
    def work():
        job = current_job()
        try:
            with ThreadPoolExecutor() as pool:
                pool.submit(job.step, "ship", ship).result()
        except LookupError:
            job.step("refund", calls.append, "refund")
            job.step("mail", mail)

    work.enqueue()
    harness.run_for(20)
    assert calls == ["ship", "refund", "mail", "mail"]


def test_the_handler_sees_no_error_of_a_second_step_that_will_be_retried(app, harness, calls):
    seen, has_ended = [], {}

    async def flaky(name):
        calls.append(name)
        # Both steps begin before either fails.
        await let_other_tasks_run()
        if name == "b":
            await has_ended["a"].wait()
            await let_other_tasks_run()
        has_ended[name].set()
        if calls.count(name) == 1:
            raise ConnectionError

    async def branch(name):
        try:
            await current_job().astep(name, flaky, name)
        except ConnectionError:
            seen.append(name)

    @app.job(durable=True, result=True, backoff=fixed(1))
    async def work():
        has_ended.update(a=asyncio.Event(), b=asyncio.Event())
        await asyncio.gather(branch("a"), branch("b"))

    work.enqueue().result()
    assert seen == []


def test_freeing_a_job_from_a_removed_wait_repeats_no_step(app, harness, calls):
    old = [1]

    @app.job(durable=True, result=True)
    async def work():
        job = current_job()
        legal = [job.await_for("legal")] if old else []
        await asyncio.gather(*legal, charge())

    async def reserve():
        if old:
            await asyncio.to_thread(until, lambda: ref.get().has_steps, "the wait is saved")

    async def charge():
        await current_job().astep("reserve", reserve)
        await current_job().astep("charge", calls.append, "charge")

    ref = work.enqueue()
    harness.run_pending()
    old.clear()
    app.restart(ref.id, "legal")
    harness.run_pending()
    assert calls == ["charge"]


def test_freeing_a_job_from_a_wait_that_shares_its_name_with_a_step(app, harness, calls):
    old = [1]

    @app.job(durable=True, result=True)
    def work():
        job = current_job()
        job.step("payment", calls.append, "charge")
        if old:
            job.wait_for("payment")

    ref = work.enqueue()
    harness.run_pending()
    old.clear()
    app.restart(ref.id, "payment")
    harness.run_pending()
    assert calls == ["charge"]


@dataclass
class Quote:
    price: int


def test_replay_reports_a_result_whose_class_has_moved(app, harness, monkeypatch):
    @app.job(durable=True, result=True)
    def work():
        quote = current_job().step("quote", lambda: Quote(3))
        current_job().sleep("pause", 10)
        return quote.price

    ref = work.enqueue()
    harness.run_pending()
    snapshot = harness.snapshot(ref.id)
    monkeypatch.delitem(globals(), "Quote")
    harness.run_for(20)
    assert state(ref).startswith("changed_steps")
    with pytest.raises(BatchqError):
        harness.replay(snapshot)


@pytest.mark.parametrize("part", ["group", "sequence"])
def test_replay_accepts_unchanged_code_that_reads_the_job(app, harness, part):
    @app.job(durable=True)
    def work():
        job = current_job()
        job.step(f"bill {getattr(job, part)}", int)
        job.sleep("pause", 10)

    ref = work.options(**{part: "acme"}).enqueue()
    harness.run_pending()
    harness.replay(harness.snapshot(ref.id))


def test_replay_accepts_an_unchanged_scheduled_job(app):
    @app.job(durable=True)
    def report():
        job = current_job()
        job.step("build", str, job.scheduled_at.date())
        job.wait_for("approval")

    app.schedule(report, every=60)
    with app.testing() as harness:
        [ran, *_] = harness.run_for(61)
        harness.replay(harness.snapshot(ran.id))


def test_without_durable_an_added_step_does_not_hide_an_added_wait(app, harness, calls):
    new = []

    @app.job(result=True)
    def work():
        job = current_job()
        if new:
            job.step("reserve", calls.append, "reserve")
            try:
                job.wait_for("fraud check", timeout=60)
            except SignalTimeout:
                job.step("refund", calls.append, "refund")
                return
        job.step("ship", calls.append, "ship")
        job.sleep("review", 100)

    work.enqueue()
    harness.run_pending()
    new.append(1)
    harness.run_for(1000)
    assert "refund" not in calls


def test_without_durable_an_added_step_does_not_change_patched(app, harness, calls):
    new = []

    @app.job(result=True)
    def work():
        job = current_job()
        if new:
            job.step("reserve", calls.append, "reserve")
        if len(new) > 1 and job.patched("fraud"):
            job.step("hold", calls.append, "hold")
        job.step("ship", calls.append, "ship")
        job.wait_for("delivered")

    ref = work.enqueue()
    harness.run_pending()
    new.append(1)
    app.run_now(ref.id)
    harness.run_pending()
    new.append(2)
    ref.signal("delivered")
    harness.run_pending()
    assert "hold" not in calls


@pytest.mark.process
def test_a_background_task_does_not_use_up_the_time_limit(tmp_path):
    """This needs a pool, because the harness has no time limits."""
    app = App(f"spool:{tmp_path}/spool")

    @app.job(result=True, timeout=8, max_attempts=1)
    async def work():
        approved = asyncio.Event()

        async def approve():
            await current_job().await_for("approval")
            approved.set()

        await asyncio.gather(approve(), approved.wait())

    with app.pool(1, wait=False, isolated=False):
        ref = work.enqueue()
        until(lambda: ref.status() not in (State.PENDING, State.ACTIVE), "the job is suspended")
        assert ref.get().waits_for == ("approval",), state(ref)


def test_a_time_limit_during_a_save_does_not_start_a_compensation(app, harness, calls, monkeypatch):
    """The worker defers JobTimeout during a store call, and raises it afterwards."""

    def interrupt():
        monkeypatch.setattr(context, "pending_interrupt", None)
        raise JobTimeout("time limit")

    def ship():
        calls.append("ship")
        monkeypatch.setattr(context, "pending_interrupt", interrupt)

    @app.job(durable=True, result=True)
    def work():
        job = current_job()
        try:
            job.step("ship", ship)
        except Exception:
            job.step("refund", calls.append, "refund")
            raise

    work.enqueue()
    harness.run_for(60)
    assert calls == ["ship"]


def test_a_race_that_a_failed_step_has_won_keeps_its_winner(app, harness, calls):
    def decline():
        raise LookupError

    async def check():
        with suppress(LookupError):
            await current_job().astep("check", decline)

    @app.job(durable=True, result=True, dead_on=LookupError)
    async def work():
        job = current_job()
        deadline, checked = asyncio.create_task(job.asleep("deadline", 5)), asyncio.create_task(check())
        veto = asyncio.create_task(job.await_for("veto", timeout=10))
        done, pending = await asyncio.wait([deadline, checked, veto], return_when=asyncio.FIRST_COMPLETED)
        for task in pending:
            task.cancel()
        await job.asleep("pause", 60)
        return "checked" if checked in done else "deadline"

    assert work.enqueue().result() == "checked"


def test_a_retried_step_beside_a_wait_lets_a_running_step_finish(app, harness, calls):
    def flaky():
        calls.append("flaky")
        if calls.count("flaky") == 1:
            raise ConnectionError

    async def charge():
        calls.append("charge")
        while "flaky" not in calls:
            await asyncio.sleep(0)
        await let_other_tasks_run()

    @app.job(durable=True, backoff=fixed(1))
    async def work():
        job = current_job()
        await asyncio.gather(job.astep("charge", charge), job.astep("flaky", flaky), job.await_for("approval"))

    work.enqueue()
    harness.run_for(10)
    assert calls.count("charge") == 1


def test_a_race_of_a_failing_and_a_slower_step_keeps_its_winner(app, harness):
    winners = []

    def decline():
        raise LookupError

    @app.job(durable=True, result=True, dead_on=LookupError)
    async def work():
        job = current_job()
        tasks = [asyncio.create_task(one) for one in (job.astep("a", decline), job.astep("b", let_other_tasks_run))]
        done, pending = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in pending:
            task.cancel()
        winners.append([task in done for task in tasks])
        await job.asleep("pause", 60)

    work.enqueue().result()
    assert winners[0] == winners[1]
