"""Jobs that invoke jobs."""

import asyncio
import json
from dataclasses import dataclass
from datetime import date

import pytest

from batchq import Dead, JobCancelled, JobDead, Retry, State, current_job, fixed
from batchq.core.formats import steps
from batchq.core.formats.workflows import AUDIT_MS, parent_of
from batchq.errors import QueueUnavailable
from batchq.features.steps import waits
from batchq.spool.engine import steps as engine


@dataclass
class Label:
    day: date
    image: bytes


def test_a_child_has_its_own_queue_retries_and_types(app, harness, calls):
    @app.job(queue="labels", backoff=fixed(30))
    def render(day: date) -> Label:
        calls.append(day)
        if len(calls) == 1:
            raise Retry
        return Label(day, b"\xff")

    @app.job(durable=True, max_attempts=1)
    def order():
        calls.append(current_job().invoke("render", render, day=date(2026, 1, 31)))

    ref = order.enqueue()
    harness.run_pending()
    [child] = app.jobs(queue="labels")
    assert (ref.get().waits_for, parent_of(child.batch)) == ((f"job labels/{child.id}",), ("default", ref.id))
    harness.run_for(60)
    assert (calls[2:], ref.status()) == ([Label(date(2026, 1, 31), b"\xff")], None)


def test_children_are_gathered_within_their_rate_and_use_none_of_the_parents_signals(app, harness, note, monkeypatch):
    monkeypatch.setattr(engine, "MAX_SIGNALS", 1)
    child = app.job(rate="2/m")(note)

    @app.job(durable=True, result=True)
    async def parent():
        job = current_job()
        return [*await asyncio.gather(*(job.ainvoke("part", child, n) for n in range(5))), await job.await_for("ok")]

    ref = parent.enqueue()
    harness.run_for(60)
    assert len(ref.get().waits_for) in (1, 2, 3)
    harness.run_for(120)
    ref.signal("ok", "approved")
    assert ref.result() == [0, 1, 2, 3, 4, "approved"]


def test_a_step_that_is_repeated_enqueues_no_second_child(app, harness, note, calls, monkeypatch):
    child, append = app.job(note), harness.store.append_steps
    parent = app.job(name="parent", durable=True, result=True)(lambda: current_job().invoke("child", child, 7))

    def crash_once(queue, job_id, new):
        if isinstance(new, steps.NewSteps):
            monkeypatch.undo()
            raise SystemExit
        return append(queue, job_id, new)

    monkeypatch.setattr(harness.store, "append_steps", crash_once)
    assert (parent.enqueue().result(timeout=600), calls) == (7, [7])


@pytest.mark.parametrize("reason", ["max_attempts", "cancelled"])
def test_a_child_that_does_not_complete_raises_a_final_error(app, harness, calls, reason):
    @app.job(max_attempts=2, backoff=fixed(30))
    def child():
        if len(calls) < 2:
            raise OSError("no paper")

    @app.job(durable=True)
    def parent():
        try:
            current_job().invoke("print", child)
        except JobDead as error:
            calls.append((error.reason, error.error))
            if reason != "cancelled":
                current_job().step("refund", int)
            raise

    ref = parent.enqueue()
    harness.run_pending()
    if reason == "cancelled":
        app.cancel(next(iter(app.jobs(job="child"))).id)
    harness.run_for(600)
    app.requeue(ref.id)
    harness.run_for(600)
    assert (ref.status(), calls) == (State.DEAD, [(reason, "no paper" * (reason != "cancelled"))] * 2)
    assert ("A plain requeue does not run" in str(ref.get().errors[-1])) == (reason == "cancelled")
    app.restart(ref.id, "print")
    harness.run_pending()
    assert (ref.status(), len(calls)) == (None, 2)


def test_a_restart_keeps_the_results_of_the_children_that_it_keeps(app, harness, note, calls):
    child = app.job(note)

    @app.job(durable=True, result=True)
    async def parent():
        return await asyncio.gather(*(current_job().ainvoke(name, child, name) for name in "ab"))

    ref = parent.enqueue()
    ref.result()
    first, second = (step.label for step in app.steps(ref.id).steps if step.key.kind == "step")
    app.restart(ref.id, second)
    assert (ref.result(timeout=60), calls.count(first), calls.count(second)) == (["a", "b"], 1, 2)


def test_cancelling_a_parent_cancels_its_children_but_not_its_compensation(app, harness, note, calls):
    child = app.job(rate="1/h")(note)
    refund = app.job(name="refund")(note)

    @app.job(durable=True)
    async def parent():
        job = current_job()
        try:
            await asyncio.gather(*(job.ainvoke("part", child, n) for n in range(3)))
        except JobCancelled:
            await job.ainvoke("refund", refund, "refund")
            raise

    ref = parent.enqueue()
    harness.run_pending()
    app.cancel(ref.id)
    harness.run_for(3 * 3600)
    assert (len(calls), calls[-1], list(app.jobs())) == (2, "refund", [])


@pytest.mark.parametrize(
    ("handler", "message"),
    [
        (lambda app: int, "expected a handler"),
        (lambda app: app.job(name="child", unique=True)(lambda: 1), "cannot be unique"),
        (lambda app: app.job(name="child", max_attempts=1)(lambda: app.current_workflow()), "step of a workflow"),
    ],
)
def test_a_child_that_cannot_work_ends_its_parent(app, harness, handler, message):
    child = handler(app)
    ref = app.job(name="parent", durable=True, max_attempts=1)(lambda: current_job().invoke("x", child)).enqueue()
    harness.run_for(60)
    assert message in ref.get().errors[0]["error"]


def test_a_step_warns_once_that_a_handlers_limits_do_not_apply(app, harness, note, caplog):
    limited = app.job(name="limited_in_a_step", rate="1/h")(note)
    app.job(name="work")(lambda: [current_job().step("send", limited, n) for n in range(2)]).enqueue()
    harness.run_pending()
    assert caplog.text.count("Use job.invoke") == 1


def test_a_parent_does_not_expire_while_it_waits_for_a_child(app, harness, note):
    child = app.job(note).options(delay=100)
    parent = app.job(name="parent", durable=True, result=True)(lambda: current_job().invoke("child", child, 7))
    assert parent.options(expires=10).enqueue().result(timeout=600) == 7


@pytest.mark.parametrize("is_async", [False, True])
def test_a_replay_check_accepts_a_cancelled_parent_and_leaves_its_child(app, harness, note, is_async):
    child = app.job(note).options(delay=100)

    async def parent():
        await asyncio.gather(*(current_job().ainvoke("child", child, n) for n in range(2)))

    function = parent if is_async else lambda: [current_job().invoke("child", child, n) for n in range(2)]
    ref = app.job(name="parent", durable=True)(function).enqueue()
    harness.run_pending()
    app.cancel(ref.id)
    harness.replay(harness.snapshot(ref.id))
    assert len(list(app.jobs(job="note"))) == 1 + is_async


def test_a_cancelled_parent_enqueues_no_further_child(app, harness, note):
    ship = app.job(queue="shipping")(note)

    @app.job(durable=True)
    def order():
        current_job().wait_for("go")
        current_job().invoke("ship", ship, "shipped")

    ref = order.enqueue()
    harness.run_pending()
    ref.signal("go")
    app.cancel(ref.id)
    harness.run_pending()
    assert (ref.status(), harness.store.stats("shipping").totals["enqueued"]) == (None, 0)


@pytest.mark.gate
def test_a_parent_of_many_children_is_not_replayed_for_each(app, harness, note, monkeypatch):
    monkeypatch.setattr(waits, "MANY_CHILDREN", 2)
    child, replays = app.job(note), []

    @app.job(durable=True, result=True)
    async def parent():
        replays.append(1)
        return await asyncio.gather(*(current_job().ainvoke("part", child.options(delay=n / 20), n) for n in range(20)))

    ref = parent.enqueue()
    harness.run_for(5)
    assert ref.result(timeout=0) == list(range(20))
    assert len(replays) < 10


@pytest.mark.parametrize("kind", ["invoke", "step"])
def test_advice_to_restart_names_the_steps_that_a_compensation_undid(app, kind):
    @app.job(max_attempts=1)
    def publish():
        raise ValueError("refused")

    @app.job(durable=True, max_attempts=1)
    def order():
        job = current_job()
        job.step("reserve", int)
        try:
            getattr(job, kind)("publish", publish)
        except JobDead, ValueError:
            job.step("release", int)
            job.sleep("notice", 1)
            raise

    with app.testing() as harness:
        ref = order.enqueue()
        harness.run_for(60)
        advice = ref.get().errors[0]["trace"]
    assert "--from-step 'publish', or from the first step that the handler has undone" in advice
    assert "also repeats every step and child" in advice


@pytest.fixture
def payments(app, calls):
    """Returns a parent that pays five invoices. Those in its set `refused` die."""

    @app.job(durable=True, queue="payments", result=True)
    def pay(number):
        current_job().step("reserve", calls.append, f"reserve {number}")
        if number in refused:
            raise Dead("refused")
        calls.append(number)
        return number

    def in_order():
        return [current_job().invoke("pay", pay, number) for number in range(5)]

    async def together():
        return await asyncio.gather(*(current_job().ainvoke("pay", pay, number) for number in range(5)))

    def declare(*, is_async=False, **options):
        return app.job(durable=True, result=True, **options)(together if is_async else in_order)

    refused = declare.refused = {3}
    return declare


def paid(calls):
    return sorted(one for one in calls if isinstance(one, int))


@pytest.mark.parametrize("repair", ["parent", "both", "child first", "purged child"])
@pytest.mark.parametrize(("is_async", "max_attempts"), [(False, 1), (True, 5)])
def test_a_requeued_parent_runs_only_its_dead_child_again(
    app, harness, payments, calls, is_async, max_attempts, repair
):
    ref = payments(is_async=is_async, max_attempts=max_attempts).enqueue()
    harness.run_for(60)
    [error], [child] = ref.get().errors, app.jobs(queue="payments", state="dead")
    assert (error["step"], "--from-step 'pay#4'" in error["trace"]) == ("pay#4", True)
    payments.refused.clear()
    if repair in ("both", "child first"):
        app.requeue(child.id)
    if repair == "child first":
        harness.run_pending()
    if repair == "purged child":
        app.purge(queue="payments", state="dead")
    app.requeue(ref.id)
    assert ref.result(timeout=10) == paid(calls) == [0, 1, 2, 3, 4]
    assert calls.count("reserve 3") == 1 + (repair == "purged child")


def test_each_requeue_retries_every_dead_child_once(app, harness, payments, calls):
    payments.refused.update((1, 4))
    ref = payments(is_async=True).enqueue()
    harness.run_for(3600)
    payments.refused.discard(1)
    app.requeue(ref.id)
    harness.run_for(3600)
    assert (ref.status(), harness.store.stats("payments").totals["requeued"]) == (State.DEAD, 3)
    payments.refused.clear()
    app.requeue(ref.id)
    assert ref.result(timeout=10) == paid(calls) == [0, 1, 2, 3, 4]


def test_a_retry_of_the_parent_does_not_run_a_dead_child_again(app, harness, calls):
    @app.job
    def child():
        calls.append("child")
        raise Dead

    @app.job(durable=True, max_attempts=3, backoff=fixed(1))
    def parent():
        try:
            current_job().invoke("child", child)
        except JobDead:
            raise OSError from None

    ref = parent.enqueue()
    harness.run_for(60)
    assert (ref.status(), calls) == (State.DEAD, ["child"])


@pytest.mark.parametrize("is_async", [False, True])
def test_a_cancelled_parent_compensates_after_its_child_has(app, harness, note, calls, is_async):
    @app.job(durable=True)
    def child():
        job = current_job()
        job.step("charge", note, "charge")
        try:
            job.wait_for("confirmation")
        except JobCancelled:
            job.sleep("settle", "1h")
            job.step("refund", note, "refund")
            raise

    def parent():
        try:
            current_job().invoke("pay", child)
        except JobCancelled:
            current_job().step("close", note, "close")

    async def aparent():
        try:
            await asyncio.gather(current_job().ainvoke("pay", child), current_job().await_for("approval"))
        except JobCancelled:
            await current_job().astep("close", note, "close")

    ref = app.job(durable=True)(aparent if is_async else parent).enqueue()
    harness.run_pending()
    app.cancel(ref.id)
    harness.run_for("59m")
    [waiting] = app.jobs(job="child")
    assert (ref.get().waits_for, calls) == ((f"job default/{waiting.id}",), ["charge"])
    harness.run_for("2m")
    assert (list(app.jobs()), calls) == ([], ["charge", "refund", "close"])


@pytest.mark.parametrize("is_async", [False, True])
def test_a_child_whose_enqueue_is_lost_is_sent_again_at_once(app, harness, payments, calls, monkeypatch, is_async):
    rows, enqueue = [], harness.store.enqueue

    def lose_first(queue, jobs, **options):
        rows.append((jobs[0].id, json.loads(jobs[0].row)["call_id"]))
        return enqueue(queue, jobs, **options) if len(rows) > 1 else None

    payments.refused.clear()
    ref = payments(is_async=is_async).enqueue()
    monkeypatch.setattr(harness.store, "enqueue", lose_first)
    assert ref.result(timeout=10) == paid(calls) == [0, 1, 2, 3, 4]
    assert (len(rows), rows.count(rows[0])) == (6, 2)


@pytest.mark.parametrize(("fails", "reason"), [(False, "missing"), (True, "buried")])
def test_a_parent_notices_that_the_end_of_its_child_is_lost(app, harness, calls, monkeypatch, fails, reason):
    @app.job
    def child():
        calls.append("child")
        if fails:
            raise Dead

    monkeypatch.setattr("batchq.features.workflows.forwarder.report_end", lambda *args: None)
    ref = app.job(name="parent", durable=True)(lambda: current_job().invoke("child", child)).enqueue()
    harness.run_for(AUDIT_MS / 1000)
    assert (f"is dead ({reason})" in ref.get().errors[0]["error"], calls) == (True, ["child"])


def test_a_parent_looks_for_its_child_less_and_less_often(app, harness, calls):
    child = app.job(name="child", durable=True)(lambda: current_job().wait_for("go"))
    app.job(name="parent", durable=True)(lambda: calls.append(1) or current_job().invoke("child", child)).enqueue()
    harness.run_for("1d")
    # After 0, 5, 10, 20, 40, 80, 160, 320, 640, 1,000 and 1,360 minutes.
    assert len(calls) == 11


def test_a_failure_to_send_a_lost_child_again_is_not_taken_for_its_failure(app, harness, note, calls, monkeypatch):
    child, enqueue, faults = app.job(note), harness.store.enqueue, [OSError("no blobs"), None]

    def enqueue_or_fail(*args, **options):
        if not faults:
            return enqueue(*args, **options)
        if error := faults.pop():
            raise error
        return None

    @app.job(durable=True, backoff=fixed(1))
    def parent():
        try:
            current_job().invoke("ship", child, "ship")
        except OSError:
            current_job().step("refund", note, "refund")

    ref = parent.enqueue()
    monkeypatch.setattr(harness.store, "enqueue", enqueue_or_fail)
    harness.run_for(5)
    assert (ref.status(), calls) == (None, ["ship"])


@pytest.mark.parametrize("options", [{}, {"limit": 1}, {"expires": 2}, {"rate": "2/h"}], ids=repr)
@pytest.mark.parametrize("is_async", [False, True])
def test_a_parent_frees_its_worker_while_its_childs_queue_is_down(
    app, harness, note, calls, monkeypatch, options, is_async
):
    child = app.job(queue="billing")(note)
    enqueue, outage = type(harness.store).enqueue, [QueueUnavailable("the node is down")] * 2

    def enqueue_unless_down(store, queue, *args, **kwargs):
        if queue == "billing" and outage:
            raise outage.pop()
        return enqueue(store, queue, *args, **kwargs)

    def order():
        note(current_job().invoke("charge", child, "charged") + " and shipped")

    async def aorder():
        note(await current_job().ainvoke("charge", child, "charged") + " and shipped")

    monkeypatch.setattr(type(harness.store), "enqueue", enqueue_unless_down)
    monkeypatch.setattr("batchq.worker.checkpoints.RETRY_S", 0)
    app.job(durable=True, max_attempts=1, **options)(aorder if is_async else order).enqueue()
    harness.run_pending()
    keeps_worker = "expires" in options or "rate" in options
    assert len(outage) == (0 if keeps_worker else 1)
    harness.run_for(3600)
    assert calls == ["charged", "charged and shipped"]
