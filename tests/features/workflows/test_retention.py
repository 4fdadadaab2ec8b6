"""A failed workflow is kept for its dead jobs. If it is gone, their requeue says so."""

import pytest

from batchq import State
from batchq.features.workflows.forwarder import forward

DAY = 86_400


def fail(app, harness, **options):
    """Submit a workflow whose second step dies, in another queue than the workflow's."""
    app.broken.append("charge")
    with app.workflow(**options) as flow:
        flow.add("echo", "ship").after(flow.add("echo", "charge").after(flow.add("collect")))
    harness.run_pending()
    app.broken.clear()
    return flow


def pass_days(harness, days):
    harness.advance(days * DAY)
    harness.run_pending()


def test_late_requeue_continues_the_workflow(app, caplog):
    with app.testing() as harness:
        flow = fail(app, harness)
        pass_days(harness, 8)
        pass_days(harness, 21)
        app.requeue(f"{flow.id}.1")
        harness.run_pending()
        assert app.ran == ["charge", "charge", "ship"]
        assert "requeued_without_record" not in caplog.text
        pass_days(harness, 8)
        assert app.get_workflow(flow.id) is None


def test_workflow_is_deleted_a_day_after_its_last_dead_job(app):
    with app.testing() as harness:
        flow = fail(app, harness)
        pass_days(harness, 8)
        assert app.store.purge("first", State.DEAD, [f"{flow.id}.1"]) == 1
        pass_days(harness, 1)
        assert app.get_workflow(flow.id) is None


@pytest.mark.parametrize("has_completed", [False, True])
def test_requeue_counts_before_its_event_is_forwarded(app, has_completed):
    with app.testing() as harness:
        flow = fail(app, harness)
        harness.clock.advance(8 * DAY * 1000)
        app.requeue(f"{flow.id}.1")
        if has_completed:
            assert harness._run_next()
        list(forward(app.store, "second"))
        harness.run_pending()
        assert app.ran == ["charge", "charge", "ship"]


@pytest.mark.parametrize("keep", ["1h", "7d"])
def test_keep_applies_despite_dead_jobs_and_the_requeue_warns(app, keep, caplog):
    with app.testing() as harness:
        flow = fail(app, harness, keep=keep)
        pass_days(harness, 8)
        assert app.get_workflow(flow.id) is None
        assert app.requeue(f"{flow.id}.1") == "ok"
        assert "The workflow of 1 requeued job in queue first has been deleted, so its later steps" in caplog.text


def test_dead_job_does_not_extend_the_idempotency_key(app):
    with app.testing() as harness:
        first = fail(app, harness, idempotency_key="order")
        pass_days(harness, 6)
        assert fail(app, harness, idempotency_key="order").id == first.id
        pass_days(harness, 2)
        assert app.get_workflow("order") is None
        second = fail(app, harness, idempotency_key="order")
        assert second.created
        assert app.get_workflow("order").id == second.id
        assert app.get_workflow(first.id).progress().state == "failed"
