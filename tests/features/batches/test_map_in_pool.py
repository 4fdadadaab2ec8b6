"""`handler.map` with real pools and a killed caller."""

import asyncio
import subprocess
import sys
import threading

import pytest

from batchq import App, JobDead
from batchq.features.batches import mapping
from tests.support.pools import on_spool
from tests.support.rig import until

APP = """
@app.job(max_attempts=1, batch_claim=False)
def work(n):
    if n == "hold":
        hold()
    return 100 // n
"""


def caller(rig):
    app = App(rig.url, prefix=rig.prefix, spool=str(rig.folder / "fallback"), enqueue_timeout="30s")
    return app, app.job(name="work")(lambda n: None)


def is_empty(rig):
    return not any(rig.stats().counts.values()) and not rig.store.batches("default")


def test_pool_runs_a_map_and_nothing_stays(rig):
    rig.app(APP)
    rig.start(n=2)
    app, work = caller(rig)
    assert list(work.map(range(1, 501))) == [100 // n for n in range(1, 501)]
    assert is_empty(rig)

    with pytest.raises(JobDead, match="by zero"):
        list(work.map([1, 0, "hold", "hold", "hold"]))
    rig.until(lambda: is_empty(rig), "the running jobs are cancelled")

    async def cancel_while_waiting():
        results = work.amap(["hold", 4, "hold"], ordered=False)
        assert await anext(results) == 25
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(results), 0.05)

    asyncio.run(cancel_while_waiting())
    rig.until(lambda: is_empty(rig), "the running jobs are cancelled")
    app.close()


def test_master_deletes_the_jobs_of_a_killed_caller(rig):
    rig.app(APP)
    source = "import app, itertools; list(app.work.map(itertools.chain([1, 0], itertools.repeat('hold'))))"
    with subprocess.Popen([sys.executable, "-c", source], cwd=rig.folder, env=rig.env()) as process:
        try:
            rig.until_counts(pending=mapping.JOBS_PER_SLOT)
        finally:
            process.kill()
    rig.start()
    rig.until_counts(completed=1, dead=1, active=1, pending=1)
    [batch] = rig.store.batches("default")
    assert rig.store.renew_batch("default", batch.id, 1) == "ok"
    rig.until(lambda: is_empty(rig), "the lease has ended and the jobs are deleted")


@on_spool
def test_lease_is_renewed_while_the_caller_is_busy_and_a_missing_pool_is_reported(rig, monkeypatch):
    monkeypatch.setattr(mapping, "RENEW_S", 0.01)
    monkeypatch.setattr(mapping, "POLL_S", 0)
    app, work = caller(rig)
    renewed, renew = threading.Event(), app.store.renew_batch
    monkeypatch.setattr(app.store, "renew_batch", lambda *args: renewed.set() or renew(*args))

    def items():
        yield 1
        until(renewed.is_set, "the lease is renewed")

    with pytest.raises(TimeoutError, match="No pool serves queue default"):
        next(work.map(items(), timeout=0.05))
    assert renewed.is_set()
    assert is_empty(rig)
    app.close()
