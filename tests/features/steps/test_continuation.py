"""`continue_as_new`, sleeps until a time, and signals that are never received."""

from datetime import UTC, date, datetime

import pytest

from batchq import JobCancelled, State, current_job
from batchq.features.steps import attempt


@pytest.mark.parametrize("is_async", [False, True])
def test_each_run_has_new_steps_and_keys_but_the_same_id_and_signals(app, harness, calls, monkeypatch, is_async):
    monkeypatch.setattr(attempt, "MAX_STEPS", 2)

    def bill(day):
        calls.append((day, current_job().step_key))

    def run(day: date, plans: bytes):
        job = current_job()
        job.step("bill", bill, day)
        plans += job.wait_for("plan").encode()
        return plans.decode() if day.month == 3 else job.continue_as_new(day.replace(month=day.month + 1), plans)

    async def arun(day: date, plans: bytes):
        job = current_job()
        await job.astep("bill", bill, day)
        plans += (await job.await_for("plan")).encode()
        return plans.decode() if day.month == 3 else await job.acontinue_as_new(day.replace(month=day.month + 1), plans)

    ref = app.job(durable=True, result=True, unique=True)(arun if is_async else run).enqueue(date(2026, 1, 1), b"")
    ref.signal("plan", "a", idempotency_key="first")
    ref.signal("plan", "b")
    assert len(harness.run_for(5)) == 3
    assert (ref.get().waits_for, ref.signal("plan", "a", idempotency_key="first")) == (("plan",), False)
    ref.signal("plan", "c")
    assert ref.result() == "abc"
    assert ([day.month for day, _ in calls], len({key for _, key in calls})) == ([1, 2, 3], 3)


def test_arguments_that_do_not_fit_fail_the_attempt_and_change_nothing(app, harness):
    @app.job(durable=True, max_attempts=1)
    def work(month):
        current_job().step("bill", int)
        current_job().continue_as_new(month, "extra")

    ref = work.enqueue(1)
    harness.run_pending()
    assert (ref.status(), ref.get().args, len(app.steps(ref.id).steps)) == (State.DEAD, [1], 1)


def test_a_sleep_can_end_at_a_time(app, harness):
    at = datetime(2026, 2, 1, 9, tzinfo=UTC)
    work = app.job(name="work", durable=True, max_attempts=1)(
        lambda naive: current_job().sleep("x", at.replace(tzinfo=None) if naive else at)
    )
    ref, naive = work.enqueue(False), work.enqueue(True)
    harness.run_pending()
    assert (ref.get().since_ms, naive.status()) == (at.timestamp() * 1000, State.DEAD)
    harness.run_for("32d")
    assert ref.status() is None


def test_a_signal_that_arrives_after_the_last_step_is_reported(app, harness, caplog):
    @app.job(durable=True)
    def work():
        current_job().wait_for("event")
        ref.signal("late")

    ref = work.enqueue()
    ref.signal("event")
    harness.run_pending()
    assert ("signals_unreceived" in caplog.text, "late" in caplog.text, "event" in caplog.text) == (True, True, False)


@pytest.mark.parametrize("when", ["in the last step", "between the runs"])
def test_a_job_that_has_continued_compensates(app, harness, note, calls, when):
    def bill():
        if when == "in the last step":
            app.cancel(ref.id)
            ref.signal("renewal")

    @app.job(durable=True)
    def subscription(month):
        job = current_job()
        try:
            job.wait_for("renewal")
        except JobCancelled:
            job.step("close", note, f"closed in month {month}")
            raise
        job.step("bill", bill)
        job.continue_as_new(month + 1)

    ref = subscription.enqueue(0)
    ref.signal("renewal")
    harness.run_pending()
    app.cancel(ref.id)
    harness.run_for(1)
    assert (ref.status(), calls) == (None, ["closed in month 1"])


def test_a_job_that_continues_without_waiting_can_be_cancelled(app, harness, calls):
    @app.job(durable=True)
    def copy(page):
        current_job().step("copy", lambda: calls.append(page) or (page == 2 and bool(app.cancel(ref.id))))
        current_job().continue_as_new(page + 1)

    ref = copy.enqueue(0)
    harness.run_for(5)
    assert (ref.status(), calls) == (None, [0, 1, 2, 3])
