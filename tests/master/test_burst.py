"""Tests for `--burst`, which exits when no jobs are left."""

import pytest

from batchq.core.formats.states import State
from batchq.core.formats.steps import new_signal
from tests.support.pools import on_spool
from tests.support.rig import Rig
from tests.support.snippets import HELD
from tests.support.waiting import let_pass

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
def ping(times):
    note("S")
    app.enqueue("pong", [times])
    note("E")


@app.job
def pong(times):
    note("S")
    if times > 1:
        app.enqueue("ping", [times - 1])
    note("E")
"""


@pytest.mark.smoke
def test_burst_waits_for_retries_delayed_jobs_and_jobs_enqueued_by_jobs(rig: Rig) -> None:
    rig.app(APP)
    rig.enqueue_many("short", [()] * 200)
    failing = rig.enqueue("third_time")
    late = rig.enqueue("short", delay_ms=700)
    rig.enqueue("ping", 15, queue="other")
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
    rig.app(APP)
    rig.enqueue_many("short", [()] * 20)
    late = rig.enqueue("short", delay_ms=3_600_000)
    pool = rig.start("--burst=ready", ready=False)
    assert pool.wait() == 0
    assert rig.job(late).state is State.DELAYED
    assert rig.stats().totals["completed"] == 20


@on_spool
def test_burst_does_not_wait_for_a_paused_queue(rig: Rig) -> None:
    rig.app(APP)
    rig.store.pause("default")
    waiting = rig.enqueue_many("short", [()] * 5)
    rig.enqueue("ping", 1, queue="other")
    rig.run_burst(n=2)
    assert rig.stats("other").totals["completed"] == 1
    assert rig.stats().counts["pending"] == len(waiting) + 1
    rig.store.resume("default")
    rig.run_burst()
    assert rig.stats().totals["completed"] == len(waiting) + 1


@on_spool
def test_burst_waits_for_a_job_that_another_pool_runs(rig: Rig) -> None:
    """Another pool's active job may still be retried or released."""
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
def test_burst_exits_when_the_queues_are_empty(rig: Rig) -> None:
    rig.app(APP)
    rig.run_burst(n=2)


SUSPENDING = """
@app.job
def pause(seconds):
    current_job().sleep("pause", seconds)


@app.job
def approve(timeout):
    current_job().wait_for("approval", timeout=timeout)
"""


@on_spool
def test_burst_waits_only_for_short_suspensions(rig: Rig) -> None:
    rig.app(SUSPENDING)
    rig.enqueue_many("pause", [(0.3,), (86400,)])
    rig.enqueue_many("approve", [(3600,), (None,), (None,)])
    pool = rig.run_burst(n=1)
    assert (rig.stats().totals["completed"], rig.stats().counts["delayed"]) == (1, 4)
    assert ["jobs=4" in line for line in pool.lines("burst_suspended")] == [True]
    assert not pool.lines("burst_skipped")


DEPLOYED = """
@app.job(durable=True)
def order():
    current_job().step({name!r}, int)
    current_job().wait_for("approval")


@app.job
def send({parameters}):
    pass
"""


@on_spool
def test_burst_leaves_the_jobs_that_it_has_parked_and_tries_those_parked_earlier(rig: Rig) -> None:
    old, new = DEPLOYED.format(name="charge", parameters="to"), DEPLOYED.format(name="pay", parameters="")
    rig.app(old)
    order = rig.enqueue("order")
    rig.run_burst(n=1)
    rig.app(new)
    rig.store.append_steps("default", order, new_signal("approval", None, None))
    rig.enqueue("send", "ann")
    pool = rig.run_burst(n=1)
    assert ["jobs=2" in line for line in pool.lines("burst_skipped")] == [True]
    rig.app(old)
    rig.run_burst(n=1)
    assert rig.stats().totals["completed"] == 2
