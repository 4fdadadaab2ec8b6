"""Failed steps, resuming and cancelling."""

import pytest

from batchq import App, ResultGone, WorkflowFailed
from batchq.features.metrics import store_metrics
from batchq.features.workflows.driver import AUDIT_MS
from batchq.features.workflows.queries import blocked_after_running, find_workflow, list_steps
from batchq.job import Completed
from tests.support.harness import enqueued, states


@pytest.mark.parametrize("how", ["dies", "dies and is purged", "is cancelled", "is purged"])
def test_failure_names_the_step_and_resume_continues(app, jobs, how):
    app.broken.append("bad")
    with app.workflow("nightly") as flow:
        bad, good = flow.add("echo", "bad"), flow.add("flaky", "good")
        last = flow.add("collect", flow.add("collect", good, bad))
        cleanup = flow.add("collect", good, last).allow_failure()
    if how == "is cancelled":
        app.cancel(bad.id)
    if how == "is purged":
        app.purge(state="pending", queue="first")
    for wait in (bad.result, last.result, flow.wait):
        with pytest.raises(WorkflowFailed, match=rf"nightly\) failed at step echo \(job {bad.id}") as caught:
            wait(10)
    error = "Dead: bad is broken" if "dies" in how else "The job was cancelled or purged."
    assert caught.value.steps[0].error == error
    assert states(flow) == ["failed", "completed", "blocked", "blocked", "completed"]

    if how == "dies and is purged":
        app.purge(state="dead")
    app.broken.clear()
    assert (flow.resume(), flow.resume()) == (1, 0)
    assert states(flow) == ["enqueued", "completed", "waiting", "waiting", "completed"]
    assert [one.id.rpartition(".")[2] for one in jobs.run_pending()] == ["0", "2", "3"]
    assert (last.result(), cleanup.result(), flow.wait().state) == ([["good", "bad"]], ["good", None], "completed")


def test_expired_step_fails_its_workflow_and_expired_job_ends_its_batch(app, jobs):
    urgent = app.call("echo").options(expires=5)
    app.pause("first")
    with app.workflow() as flow:
        last = flow.add("collect", flow.add(urgent, flow.add("collect")))
    with app.batch() as batch:
        urgent.enqueue(1)
    with pytest.raises(WorkflowFailed, match=r"step echo .*expired"):
        flow.wait(20)
    assert (batch.wait(0).dead, app.ran) == (1, [])
    app.resume("first")
    assert flow.resume() == 1
    assert last.result(5) == [[]]


def test_requeueing_an_added_step_continues_the_workflow(app, jobs):
    app.broken.append(2)
    with app.workflow() as flow:
        last = flow.add("collect", flow.add("spread", [1, [2]]))
    for _ in range(2):
        with pytest.raises(WorkflowFailed) as caught:
            flow.wait(10)
        assert app.requeue(caught.value.steps[0].id) == "ok"
    app.broken.clear()
    assert last.result(10) == [[1, [2]]]
    assert app.ran == [1, 2, 2, 2]


def test_added_steps_treat_failures_like_submitted_ones(app, jobs):
    app.broken.append(1)

    def collected(flow):
        return flow.add("collect", [flow.add("echo", page) for page in range(3)]).allow_failure()

    @app.job
    def collect_inside():
        return collected(app.current_workflow())

    @app.job
    def fail_aside():
        flow = app.current_workflow()
        flow.add("collect").after(flow.add("echo", 1))
        return flow.add("echo", 2)

    with app.workflow() as flow:
        flat, inside = flow.add("echo", collected(flow)), flow.add("echo", flow.add(collect_inside))
        outside = flow.add("echo", flow.add("spread", [0, [1, 2], [[1]]])).allow_failure()
        aside = flow.add(fail_aside)
        strict, lenient = flow.add("echo", aside), flow.add("echo", aside).allow_failure()
    assert flat.result(5) == inside.result(5) == [[0, None, 2]]
    assert outside.result(5) == [0, [None, 2], [[None]]]
    assert lenient.result(5) == 2
    for wait in (strict.result, aside.result, flow.wait):
        with pytest.raises(WorkflowFailed):
            wait(5)
    assert sum(step.added_by == inside.index - 1 for step in flow.steps()) == 4

    app.broken.clear()
    flow.resume()
    assert flow.wait(5).state == "completed"
    assert (strict.result(), flow.step(outside.index - 1).result()) == (2, [0, [1, 2], [[1]]])
    assert app.ran.count([[0, None, 2]]) == 2


@pytest.mark.parametrize("value", [object(), "x" * 2_000_000], ids=["not JSON", "too large"])
@pytest.mark.parametrize("handler", ["unstorable", "returns_it", "adds_and_returns_it", "batched"])
def test_a_result_that_cannot_be_stored_fails_its_step_only_if_it_is_needed(app, jobs, handler, value):
    @app.job
    def unstorable():
        return value

    @app.job
    def returns_it():
        return [app.current_workflow().add(unstorable)]

    @app.job
    def adds_and_returns_it():
        app.current_workflow().add("collect")
        return value

    @app.job(batch=10, queue="bulk")
    def batched(many):
        return [value for _ in many]

    with app.workflow() as unused:
        step = unused.add(handler)
        nothing = unused.add("echo", None).after(step)
    assert (unused.wait(5).state, nothing.result()) == ("completed", None)
    with pytest.raises(ResultGone, match="could not be stored"):
        step.result()

    with app.workflow() as received:
        received.add("echo", received.add(handler))
    with app.workflow() as kept:
        kept.add(unstorable.options(result=True))
    for flow in (received, kept):
        with pytest.raises(WorkflowFailed, match="bad_result"):
            flow.wait(5)


def test_requeueing_a_completed_step_changes_nothing(app, jobs):
    with app.workflow() as flow:
        first = flow.add(app.call("echo").options(result=60), 1)
        flow.add("collect", first)
    before = flow.wait(5)
    app.broken.append(1)
    app.requeue(first.id)
    assert len(jobs.run_pending()) == 1
    assert flow.progress() == before


def test_cancel_stops_waiting_and_running_steps(app, jobs):
    with app.workflow() as flow:
        running, pending = flow.add("echo", 1), flow.add("flaky", 2)
        flow.add("collect", running)
        flow.add("collect", pending).allow_failure()
    jobs.store.register("first", "worker", 60_000)
    [claim] = jobs.store.claim("first", "worker", 1, 0).claims
    assert (flow.cancel(), flow.cancel(), flow.resume()) == (True, False, 0)
    assert app.get(running.id).cancel
    jobs.store.acknowledge("first", "worker", [Completed(claim, b"1")])
    assert jobs.run_pending() == []
    assert states(flow) == ["completed", "cancelled", "cancelled", "cancelled"]
    with pytest.raises(WorkflowFailed, match="was cancelled"):
        flow.wait()
    assert enqueued(jobs.store) == 2


def test_audit_finds_a_job_that_ended_without_a_workflow_event(app, jobs):
    with app.workflow() as flow:
        lost = flow.add("echo", 1)
        last = flow.add("collect", lost, flow.add("flaky", 2))
    app.cancel(lost.id)
    outbox = jobs.store.workflows()
    outbox.remove("first", outbox.poll("first").entries)
    # The other job is gone too, but its entry is waiting in a queue that is forwarded after the audit.
    jobs.store.register("third", "worker", 60_000)
    jobs.store.acknowledge("third", "worker", [Completed(*jobs.store.claim("third", "worker", 1, 0).claims, b"2")])
    jobs.advance(AUDIT_MS / 1000)
    assert [(step.index, step.reason) for step in flow.steps("failed")] == [(0, "missing")]
    assert flow.resume() == 1
    assert last.result(5) == [1, 2]


def test_step_that_its_added_steps_block_has_run_unless_the_workflow_is_gone(app, jobs):
    app.broken.append("bad")
    with app.workflow() as flow:
        spread = flow.add("spread", ["bad"])
        flow.add("collect", spread)
    jobs.run_pending()
    stats = find_workflow(app.store, flow.id)
    steps = list(list_steps(app.store, stats))
    assert [step.state for step in steps] == ["blocked", "blocked", "failed"]
    assert blocked_after_running(app.store, stats, steps) == {spread.index}
    assert blocked_after_running(App("memory:").store, stats, steps) == set()


def test_workflow_that_only_a_master_can_advance_counts_as_backlog(app, jobs):
    with app.workflow() as flow:
        first = flow.add("echo", 1)
        flow.add("collect", first)
    app.store.cancel("first", [first.id])
    assert app.store.stats("first").counts["pending"] == 0
    assert 'batchq_queue_backlog{queue="first"} 1' in store_metrics(app.store, ["first"])
