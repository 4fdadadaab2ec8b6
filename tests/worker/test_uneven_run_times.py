"""Jobs of one handler that are mostly fast and sometimes slow."""

import signal

import pytest

from tests.support.pools import on_spool
from tests.support.snippets import ALWAYS_SHORT, override

APP = """
@app.job(threads=True)
def work(seconds, is_held=False):
    if is_held:
        note("S")
        hold()
    time.sleep(seconds)


@app.job
async def awork(seconds, is_held=False):
    import asyncio

    if is_held:
        note("S")
        await asyncio.to_thread(hold)
    await asyncio.sleep(seconds)
"""

workers = pytest.mark.parametrize(
    ("handler", "concurrency"), [("work", "1"), ("work", "4"), ("awork", "4")], ids=["sync", "threads", "async"]
)


@pytest.mark.slow_variants("threads|async")
@on_spool
@workers
def test_few_jobs_are_released_if_every_25th_is_slow(rig, handler, concurrency):
    rig.app(APP + override("batchq.worker.sync", OVERRUN_MS=20.0))
    rig.enqueue_many(handler, ([(0,)] * 24 + [(0.025,)]) * 20)
    rig.run_burst("-c", concurrency)
    totals = rig.stats().totals
    assert totals["completed"] == 500
    # A sync worker's first release, of at most 24 jobs here, needs no credit. The others claim only for free slots.
    assert totals["released"] <= (24 + 500 / 12 if concurrency == "1" else 0)


@pytest.mark.slow_variants("async|^sync")
@on_spool
@workers
def test_jobs_behind_a_slow_one_run_before_it_ends(rig, handler, concurrency):
    rig.app(APP + ALWAYS_SHORT)
    rig.enqueue(handler, 0)
    pool = rig.start("-c", concurrency)
    rig.until_counts(done=1)
    rig.store.pause("default")
    slow, *_ = rig.enqueue_many(handler, [(0, True)] + [(0,)] * 20)
    rig.store.resume("default")
    rig.until_started(slow)
    pool.send(signal.SIGTTIN)
    stats = rig.until_counts(done=21, active=1)
    assert stats.totals["released"] >= (20 if concurrency == "1" else 0)
    rig.release()
    rig.until_counts(done=22)
