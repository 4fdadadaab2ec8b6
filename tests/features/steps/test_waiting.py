"""Sleeps and signals in the test harness."""

import asyncio
from contextlib import suppress
from datetime import date, timedelta

import pytest

from batchq import (
    Breaker,
    ConfigError,
    JobDead,
    ResultCode,
    Selection,
    SignalRefused,
    SignalTimeout,
    State,
    current_job,
    fixed,
)
from batchq.client import changes
from batchq.client.scan import Scan
from batchq.core.formats.steps import MAX_SIGNAL_BYTES, NewSteps


@pytest.fixture(params=["blocking", "async"])
def receive(request, app):
    """A handler that waits for the signal `go` once per timeout, and returns what it got."""

    def blocking(*timeouts):
        values = []
        for timeout in timeouts:
            try:
                values.append(current_job().wait_for("go", timeout=timeout))
            except SignalTimeout:
                values.append("late")
        return values

    async def awaiting(*timeouts):
        values = []
        for timeout in timeouts:
            try:
                values.append(await current_job().await_for("go", timeout=timeout))
            except SignalTimeout:
                values.append("late")
        return values

    return app.job(result=True, max_attempts=1)(blocking if request.param == "blocking" else awaiting)


def test_a_sleep_uses_no_attempt_and_ends_on_time(app, harness):
    @app.job(result=True, max_attempts=1)
    def work():
        for _ in range(3):
            current_job().sleep("pause", timedelta(days=1))
        return current_job().attempt

    ref = work.enqueue()
    assert len(harness.run_for(3 * 86400 - 1)) == 3
    assert [step.state for step in app.steps(ref.id).steps] == ["completed", "completed", "waiting"]
    with pytest.raises(TimeoutError, match="it sleeps"):
        ref.result(0)
    harness.run_for(1)
    assert ref.get().result == 1


def test_run_now_ends_one_sleep_and_no_wait(app, harness):
    @app.job
    def work():
        current_job().sleep("first", 100)
        current_job().sleep("second", 100)
        current_job().wait_for("go")

    ref, waits = work.enqueue(), []
    assert (app.run_now(ref.id), app.run_now("other")) == (ResultCode.REFUSED, ResultCode.UNKNOWN)
    for _ in range(4):
        harness.run_pending()
        waits.append(ref.get().waits_for)
        assert app.run_now(ref.id) is ResultCode.OK
    assert waits == [(), (), ("go",), ("go",)]


def test_signals_arrive_once_and_in_order_whenever_they_are_sent(app, harness, receive):
    ref = receive.options(job_id="order-42").enqueue(None, None, None, None)
    assert [app.ref("order-42").signal("go", 1, idempotency_key="k") for _ in range(2)] == [True, False]
    ref.signal("other", 0)
    harness.run_for(86400 * 365)
    with pytest.raises(TimeoutError, match="it waits for the signal 'go'"):
        ref.result(0)
    ref.signal("go", {"n": 2})
    ref.signal("go")
    harness.run_pending()
    asyncio.run(ref.asignal("go", 4))
    assert ref.result() == [1, {"n": 2}, None, 4]
    assert [(one.name, one.value) for one in app.steps(ref.id).signals] == [("other", 0)]


@pytest.mark.parametrize("is_before", [True, False])
def test_a_signal_during_the_suspension_is_not_lost(app, harness, receive, monkeypatch, is_before):
    append = harness.store.append_steps

    def append_with_signal(queue, job_id, new):
        monkeypatch.undo()
        assert isinstance(new, NewSteps)
        if is_before:
            ref.signal("go", 1)
        appended = append(queue, job_id, new)
        if not is_before:
            ref.signal("go", 1)
        return appended

    monkeypatch.setattr(harness.store, "append_steps", append_with_signal)
    ref = receive.enqueue(None)
    assert len(harness.run_pending()) == 2 - is_before
    assert ref.get().result == [1]


@pytest.mark.parametrize(("sent_after", "expected"), [(10, [1, "late"]), (10.001, ["late", 1])])
def test_the_time_of_sending_decides_between_a_signal_and_a_timeout(harness, receive, sent_after, expected):
    ref = receive.enqueue(10, 0)
    harness.run_pending()
    harness.advance(sent_after)
    ref.signal("go", 1)
    harness.advance(60)
    assert ref.result() == expected


def test_resent_entries_change_nothing(harness, receive, monkeypatch):
    append = harness.store.append_steps
    monkeypatch.setattr(harness.store, "append_steps", lambda *args: append(*args) and append(*args))
    ref = receive.enqueue(None, 5, None)
    assert ref.signal("go", 1)
    harness.run_for(6)
    ref.signal("go", 2)
    assert ref.result() == [1, "late", 2]


def test_a_timeout_that_is_not_caught_ends_the_job(app, harness):
    ref = app.job(name="work", result=True)(lambda: current_job().wait_for("go", timeout=5)).enqueue()
    with pytest.raises(JobDead, match="'go' did not arrive"):
        ref.result()
    with pytest.raises(SignalRefused, match="has ended") as refusal:
        ref.signal("go")
    assert refusal.value.reason == "finished"
    app.restart(ref.id, "go")
    ref.signal("go", "yes")
    assert ref.result() == "yes"


@pytest.mark.parametrize("queue", ["default", "orders"])
def test_a_sender_can_repeat_a_signal_and_tell_an_ended_job_from_an_unknown_one(app, harness, queue):
    work = app.job(name="work", queue=queue)(lambda: current_job().wait_for("paid"))
    assert work.options(job_id="order-7").enqueue().signal("paid", idempotency_key="event-1")
    harness.run_pending()
    assert (app.get("order-7"), app.ref("order-7").signal("paid", idempotency_key="event-1")) == (None, False)
    for job_id, reason in [("order-7", "finished"), ("order-8", "unknown")]:
        with pytest.raises(SignalRefused) as refusal:
            app.ref(job_id).signal("paid", idempotency_key="event-2")
        assert refusal.value.reason == reason


@pytest.mark.parametrize("is_async", [False, True])
def test_a_job_that_waits_after_a_step_is_a_success_for_its_breaker(app, harness, calls, is_async):
    def call(number):
        calls.append(number)
        assert number % 2

    def work(number):
        current_job().step("send", call, number)
        current_job().wait_for("signed")

    async def awork(number):
        await current_job().astep("send", asyncio.to_thread, call, number)
        await current_job().await_for("signed")

    handler = app.job(name="work", breaker=Breaker(failures=2, reset=600), max_attempts=1)(awork if is_async else work)
    handler.enqueue_many((number,) for number in range(6))
    harness.run_pending()
    assert calls == [0, 1, 2, 3, 4, 5]


def test_an_invalid_signal_raises(app, harness, receive):
    with pytest.raises(SignalRefused, match="not in any queue"):
        app.ref("unknown").signal("go")
    ref = receive.enqueue(None)
    for name, value, key in [
        ("", 1, None),
        ("go", date.max, None),
        ("go", "x" * MAX_SIGNAL_BYTES, None),
        ("go", 1, True),
    ]:
        with pytest.raises(ConfigError):
            ref.signal(name, value, idempotency_key=key)
    assert not ref.get().has_steps


def test_a_handler_cannot_catch_its_suspension(app, harness, note, calls):
    @app.job(result=True)
    def work():
        with suppress(BaseException):
            current_job().sleep("pause", 5)
        with suppress(BaseException):
            current_job().step("after", note, "after")

    ref = work.enqueue()
    harness.run_pending()
    assert (ref.status(), calls) == (State.DELAYED, [])
    ref.result()
    assert calls == ["after"]


def test_a_waiting_job_frees_its_slot_and_keeps_its_sequence_and_its_key(app, harness):
    @app.job(limit=1, unique=True, result=True)
    def work(sequence, waits):
        return waits and current_job().wait_for("go")

    first, second, other = (work.options(sequence=args[0]).enqueue(*args) for args in [("a", 1), ("a", 0), ("b", 0)])
    harness.run_for(60)
    assert (second.get().blocked, other.status(), work.enqueue("a", 1).id) == (True, State.COMPLETED, first.id)
    assert harness.store.stats("default").lag_ms == 0
    first.signal("go", 7)
    assert (first.result(), second.result()) == (7, 0)


def test_a_waiting_job_can_be_cancelled_or_expire(app, harness, receive):
    cancelled, expired = receive.enqueue(None), receive.options(expires=60).enqueue(None)
    harness.run_pending()
    assert app.cancel(cancelled.id) is ResultCode.CANCELLED
    harness.run_for(61)
    assert expired.get().reason == "expired"
    app.requeue(expired.id)
    expired.signal("go", 1)
    assert expired.result() == [1]


@pytest.mark.parametrize("pause", [lambda job: job.sleep("nap", 120), lambda job: job.wait_for("go", timeout=120)])
@pytest.mark.parametrize(("durable", "state", "ran"), [(False, State.DEAD, []), (True, State.COMPLETED, ["late"])])
def test_only_a_durable_job_outlasts_its_deadline(app, harness, note, calls, pause, durable, state, ran):
    @app.job(durable=durable, expires=60, result=True)
    def work():
        with suppress(SignalTimeout):
            pause(current_job())
        current_job().step("late", note, "late")

    ref = work.enqueue()
    harness.run_for(200)
    assert (ref.status(), calls) == (state, ran)
    assert durable or ref.get().reason == "expired"


def test_a_breaker_gives_a_resumed_job_its_whole_time_again(app, harness):
    @app.job(name="work", breaker=Breaker(failures=1, reset=300, give_up=200, probes_use_attempts=True), max_attempts=1)
    def work(fails):
        if fails:
            raise OSError
        current_job().sleep("pause", 86400)

    ref = work.enqueue(False)
    # One failure opens the circuit, and another is its failed probe.
    for seconds in (86400 - 320, 310):
        harness.run_for(seconds)
        work.enqueue(True)
    harness.run_for(150)
    assert ref.status() is State.DELAYED
    harness.run_for(200)
    assert ref.get().reason == "circuit_open"


def test_retrying_failed_jobs_now_does_not_end_a_sleep_that_began_after_they_were_selected(app, harness, monkeypatch):
    @app.job(backoff=fixed(1))
    def work():
        if current_job().token == 1:
            raise OSError("down")
        current_job().sleep("cooling off", 3600)

    def select_slowly(*args, select=changes.select):
        targets = select(*args)
        assert targets["default", State.DELAYED] == [ref.id]
        harness.run_for(1)
        return targets

    ref = work.enqueue()
    harness.run_pending()
    monkeypatch.setattr(changes, "select", select_slowly)
    assert (
        changes.changed(
            changes.apply("run", Scan(harness.store, ["default"], [State.DELAYED], Selection(error="down")))
        )
        == 0
    )
    assert ref.get().waits_for == ()
