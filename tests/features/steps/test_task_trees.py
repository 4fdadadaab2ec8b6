"""Cancels random trees of tasks. Their waits have no timeout, so a task that misses the cancellation never ends."""

import asyncio
import random
from contextlib import nullcontext

import pytest

from batchq import JobCancelled, current_job
from tests.features.steps.joins import gather, group, group_whose_body_waits, nested_gather, one_by_one, without_thread

JOINS = [asyncio.gather, gather, nested_gather, group, group_whose_body_waits, one_by_one]
SEEDS = [*range(12), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(12, 300))]


@pytest.mark.gate
@pytest.mark.parametrize("seed", SEEDS)
def test_each_charge_is_refunded_once_and_after_those_of_its_subtasks(app, harness, note, calls, monkeypatch, seed):
    monkeypatch.setattr("batchq.features.steps.concurrent.MAX_DELAY_S", 0)
    monkeypatch.setattr("batchq.features.steps.concurrent.POLL_S", 0)
    # If this timer fires, or the threads that save steps overtake each other, a replay can start queued tasks in
    # another order, which parks the job. test_semaphore_order.py shows that limit.
    monkeypatch.setattr("batchq.features.steps.unstarted.CHECK_S", None)
    monkeypatch.setattr("asyncio.to_thread", without_thread)
    joins = {}

    async def book(name, semaphore):
        job, rng = current_job(), random.Random(f"{seed} {name}")
        charges_in_subtask, has_parts, limits_parts, sleeps = (rng.random() < 0.5 for _ in range(4))

        async def charge():
            await job.astep(f"charge {name}", note, ("charge", name))

        await (asyncio.create_task(charge()) if charges_in_subtask else charge())
        try:
            async with semaphore:
                if not name or (has_parts and len(name) < 3):
                    slots = asyncio.Semaphore(rng.randint(1, 2)) if limits_parts else nullcontext()
                    joins[name] = rng.choice(JOINS)
                    run = book_in_turn if rng.random() < 0.3 else book
                    await joins[name](*(run(name + part, slots) for part in "abc"))
                else:
                    await job.await_for(name)
        except* JobCancelled:
            if sleeps:
                await job.asleep(f"settle {name}", 1)
            await job.astep(f"refund {name}", note, ("refund", name))
            raise

    async def book_in_turn(name, semaphore):
        async with semaphore:
            await book(name, nullcontext())

    @app.job(durable=True, max_attempts=1)
    async def trip():
        await book("", nullcontext())

    ref = trip.enqueue()
    harness.run_pending()
    app.cancel(ref.id)
    harness.run_for(120)

    assert ref.get() is None
    charged, refunded = ([name for action, name in calls if action == kind] for kind in ("charge", "refund"))
    assert sorted(refunded) == sorted(charged) == sorted({*charged})
    # `one_by_one` leaves without waiting for its tasks, so only the handler's own refund has a fixed place.
    ordered = [name for name in refunded if len(name) < 2 or joins[name[:-1]] is not one_by_one]
    assert [name for name in ordered if refunded.index(name) > refunded.index(name[:-1])] == []
