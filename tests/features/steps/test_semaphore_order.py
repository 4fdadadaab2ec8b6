"""A replay can give a semaphore to another task than before, which parks the job."""

import asyncio
from contextlib import nullcontext

import pytest

from batchq import JobCancelled, current_job
from batchq.core.reporting.status import needs_deployment
from tests.features.steps.joins import without_thread


@pytest.mark.gate
def test_job_that_is_parked_before_its_refunds_ends_without_the_semaphore(app, harness, note, calls, monkeypatch):
    """The first run gives the semaphore to b, whose step is faster. The replay gives it to a, which has no subtask."""
    monkeypatch.setattr("batchq.features.steps.concurrent.MAX_DELAY_S", 0.01)
    monkeypatch.setattr("asyncio.to_thread", without_thread)
    limit = asyncio.Semaphore

    async def charge_slowly(call):
        for _ in range(40):
            await asyncio.sleep(0)
        note(call)

    async def charge(name):
        await current_job().astep(f"charge {name}", charge_slowly if name == "a" else note, ("charge", name))

    async def book(name, slot):
        job = current_job()
        await (charge(name) if name == "a" else asyncio.create_task(charge(name)))
        try:
            async with slot:
                await job.await_for(name)
        except JobCancelled:
            await job.astep(f"refund {name}", note, ("refund", name))
            raise

    @app.job(durable=True, max_attempts=1)
    async def trip():
        slot = limit()
        await asyncio.gather(book("a", slot), book("b", slot))

    ref = trip.enqueue()
    harness.run_pending()
    app.cancel(ref.id)
    harness.run_for(60)
    assert needs_deployment(ref.get()) == "changed_steps"
    assert "deploy the handler without that semaphore" in ref.get().errors[-1]["error"]
    assert "refund" not in dict(calls)

    limit = nullcontext
    harness.run_for("1h")
    assert ref.get() is None
    charged, refunded = ([name for action, name in calls if action == kind] for kind in ("charge", "refund"))
    assert sorted(refunded) == sorted(charged) == ["a", "b"]
