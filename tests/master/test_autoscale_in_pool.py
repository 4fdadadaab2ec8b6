"""A pool with `-n MIN:MAX` follows its backlog."""

import signal

from tests.support.pools import on_spool

APP = """
from batchq.master import autoscale

def decide(*args, original=autoscale.decide):
    may_shrink = os.path.exists(os.path.join(os.path.dirname(os.environ["LEDGER"]), "shrink"))
    autoscale.SHRINK_CHECKS = 2 if may_shrink else 10**9
    return original(*args)

autoscale.CHECK_S, autoscale.decide = 0.02, decide

@app.job(limit=1)
def limited():
    pass

@app.job
def work(name):
    note("S")
    hold(name)
"""


@on_spool
def test_a_pool_grows_for_runnable_jobs_keeps_its_size_in_a_reload_and_retires_idle_workers(rig):
    rig.app(APP)
    rig.enqueue_many("work", [("never",)] * 50, queue="paused")
    rig.store.pause("paused")
    rig.store.trip("default", "limited", 3_600_000)
    rig.enqueue_many("limited", [()] * 20)
    # Let a pool of a fixed size find out that these jobs must wait.
    rig.run_burst("--burst=ready", "-q", "default")
    rig.until_counts(pending=0, delayed=20)

    pool = rig.start("-n", "1:8", "-q", "default", "-q", "paused")
    rig.until_started(rig.enqueue("work", "first"))
    rig.until_started(rig.enqueue("work", "first"))
    last = rig.enqueue("work", "last")
    youngest = rig.until_started(last)
    assert pool.lines("resized") == ["resized processes=2", "resized processes=3"]

    rig.release("first")
    rig.release("shrink")
    rig.until(lambda: pool.workers() == [youngest], "only the busy worker is left")
    (rig.folder / "shrink").unlink()
    for job_id in rig.enqueue_many("work", [("last",)] * 2):
        rig.until_started(job_id)
    pool.send(signal.SIGHUP)
    [line] = rig.until(lambda: pool.lines("took_over"), "the master has reloaded")
    assert "processes=3 autoscale=1:8" in line
    rig.release("last")
    rig.until_counts(done=5)
    rig.release("shrink")
    rig.until(lambda: len(pool.workers()) == 1, "the pool has shrunk again")
    assert len(rig.ledger.starts(last)) == 1
