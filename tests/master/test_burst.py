"""`--burst`: a pool that ends with 0 when nothing is left."""

from __future__ import annotations

from batchq.core.states import State
from tests.support.pools import on_spool
from tests.support.rig import Rig, let_pass
from tests.support.snippets import HELD

APP = """
@app.job
def short():
    note("S")
    note("E")


@app.job(backoff=fixed(0.3))
def third_time():
    note("S")
    if current_job().attempt < 3:
        raise ValueError("not yet")
    note("E")


@app.job(queue="other")
def hand_on(times):
    note("S")
    app.enqueue("hand_back", [times])
    note("E")


@app.job
def hand_back(times):
    note("S")
    if times > 1:
        app.enqueue("hand_on", [times - 1])
    note("E")
"""


def test_burst_runs_all_that_is_there_and_what_it_brings(rig: Rig) -> None:
    """Retries, delayed jobs and jobs that jobs enqueue are done before the pool ends."""
    rig.app(APP)
    rig.enqueue_many("short", [()] * 200)
    failing = rig.enqueue("third_time")
    late = rig.enqueue("short", delay_ms=700)
    rig.enqueue("hand_on", 15, queue="other")
    pool = rig.run_burst(n=2, BATCHQ_ENQUEUE_TIMEOUT="1h")
    assert [entry.attempt for entry in rig.ledger.starts(failing)] == [1, 2, 3]
    assert rig.ledger.ends(late)
    stats, other = rig.stats(), rig.stats("other")
    assert (stats.totals["completed"], stats.totals["retried"], stats.totals["dead"]) == (200 + 1 + 1 + 15, 2, 0)
    assert other.totals["completed"] == 15
    assert not any(stats.counts[state] for state in ("pending", "delayed", "active"))
    assert pool.lines("stopping") == ["stopping why=burst workers=2"]


@on_spool
def test_burst_ready_does_not_wait_for_delayed_jobs(rig: Rig) -> None:
    """`--burst=ready` ends when nothing is ready; what is delayed stays."""
    rig.app(APP)
    rig.enqueue_many("short", [()] * 20)
    late = rig.enqueue("short", delay_ms=3_600_000)
    pool = rig.start("--burst=ready", ready=False)
    assert pool.wait() == 0
    assert rig.job(late).state is State.DELAYED
    assert rig.stats().totals["completed"] == 20


@on_spool
def test_burst_does_not_wait_for_a_paused_queue(rig: Rig) -> None:
    """Nobody could work a paused queue off: the pool ends with the rest done."""
    rig.app(APP)
    rig.store.pause("default")
    waiting = rig.enqueue_many("short", [()] * 5)
    rig.enqueue("hand_on", 1, queue="other")
    rig.run_burst(n=2)
    assert rig.stats("other").totals["completed"] == 1
    assert rig.stats().counts["pending"] == len(waiting) + 1
    rig.store.resume("default")
    rig.run_burst()
    assert rig.stats().totals["completed"] == len(waiting) + 1


@on_spool
def test_burst_waits_for_a_job_that_another_pool_runs(rig: Rig) -> None:
    """Active jobs count as left, whoever runs them: they may come back."""
    rig.app(HELD)
    job = rig.enqueue("held")
    holder = rig.start()
    rig.until_started(job)
    pool = rig.start("--burst", ready=True)
    let_pass(0.3)
    assert pool.process.poll() is None
    rig.release()
    assert pool.wait() == 0
    assert holder.stop() == 0
    assert rig.stats().totals["completed"] == 1


@on_spool
def test_empty_burst_ends_at_once(rig: Rig) -> None:
    """Nothing to do is done."""
    rig.app(APP)
    rig.run_burst(n=2)
