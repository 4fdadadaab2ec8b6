"""Time limits and cancelling: the soft way, the hard way, and never the neighbour's."""

from __future__ import annotations

import time

from batchq.core.states import ResultCode, State
from tests.support.pools import on_spool
from tests.support.rig import Rig
from tests.support.snippets import time_limits_after

APP = """
import asyncio


@app.job(timeout=0.3, max_attempts=1)
def polite():
    try:
        note("S")
        time.sleep(3600)
    except JobTimeout:
        note("T")
        raise
    note("E")


@app.job(timeout=0.3, max_attempts=1)
def swallows():
    try:
        note("S")
        time.sleep(3600)
    except Exception:
        note("T")
    return "done"


@app.job(timeout=0.3, max_attempts=1)
def deaf():
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    note("S")
    time.sleep(3600)
    note("E")


@app.job(timeout=0.3, max_attempts=1)
def catches_all():
    while True:
        try:
            note("S")
            time.sleep(3600)
        except BaseException:
            note("T")


@app.job(timeout=0.3, max_attempts=1)
async def waits():
    try:
        note("S")
        await asyncio.sleep(3600)
    finally:
        note("T")


@app.job(timeout=0.3, max_attempts=1)
async def waits_on():
    note("S")
    while not os.path.exists("next"):
        await asyncio.sleep(0.01)
    note("E")


@app.job(max_attempts=1)
async def fine():
    note("S")
    # This would let the other coroutine finish, if it were still running.
    open("next", "w").close()
    await asyncio.sleep(0.1)
    note("E")


@app.job(timeout=0.06, max_attempts=1)
def near(seconds):
    try:
        note("S")
        time.sleep(seconds)
    except JobTimeout:
        note("T")
        raise
    note("E")


@app.job(backoff=fixed(0))
def patient():
    try:
        note("S")
        time.sleep(3600)
    except JobCancelled:
        note("C")
        raise
    note("E")


@app.job(backoff=fixed(0))
def hears_nothing():
    note("S")
    while True:
        try:
            time.sleep(3600)
        except BaseException:
            note("C")


@app.job(backoff=fixed(0.2))
def slow_at_first():
    note("S")
    if current_job().attempt == 1:
        note("T")
        time.sleep(3600)
    note("E")


@app.job(timeout=0.15, max_attempts=1)
def floods():
    count = 0
    try:
        note("S")
        while True:
            app.enqueue("leaf", queue="leaves")
            count += 1
    except JobTimeout:
        note("T")
        open(f"count-{current_job().id}", "w").write(str(count))
        # The app's store is whole: it can be used at once.
        app.enqueue("leaf", queue="leaves")
        raise


@app.job(queue="leaves")
def leaf():
    pass
"""


@on_spool
def test_time_limits_end_every_kind_of_handler(rig: Rig) -> None:
    """Soft where it is heard, SIGKILL after the grace where it is not; each attempt is a timeout, none is a crash."""
    rig.app(APP + time_limits_after("S"))
    pool = rig.start("--grace", "1h", "--shutdown-timeout", "1h", n=3)
    before_ns = time.monotonic_ns()
    jobs = {name: rig.enqueue(name) for name in ("polite", "swallows", "waits")}
    rig.until_counts(dead=3)
    assert pool.stop() == 0
    jobs |= {name: rig.enqueue(name) for name in ("deaf", "catches_all")}
    pool = rig.run_burst("--grace", "300ms", n=2)
    for name, job in jobs.items():
        dead = rig.job(job)
        assert (name, dead.state, dead.reason) == (name, State.DEAD, "timed_out")
        assert (dead.attempt, dead.crashes) == (1, 0)
        assert "time limit of 0.3 s" in dead.errors[0]["error"]
        assert dead.errors[0]["kind"] == "JobTimeout"
    stats = rig.stats()
    assert (stats.totals["timed_out"], stats.totals["crashed"], stats.totals["completed"]) == (5, 0, 0)
    for name in ("polite", "swallows", "waits"):
        [noted] = rig.ledger.entries("T", jobs[name])
        assert noted.at_ns - before_ns >= 300_000_000, name
    killed = [line for line in pool.lines("killed") if "time limit" in line]
    assert len(killed) == 2
    assert len(pool.lines("worker_died")) == 0


@on_spool
def test_attempt_after_a_timeout_is_delayed_by_the_backoff(rig: Rig) -> None:
    """A limit of one call, on a handler without one: attempt 1 times out, attempt 2 completes."""
    rig.app(APP + time_limits_after("T"))
    job = rig.enqueue("slow_at_first", timeout_ms=200)
    rig.run_burst()
    first, second = rig.ledger.starts(job)
    assert (first.attempt, second.attempt) == (1, 2)
    assert (second.at_ns - first.at_ns) / 1e9 >= 0.2
    assert rig.stats().totals["timed_out"] == 1


@on_spool
def test_coroutine_that_was_cut_off_does_not_go_on_beside_the_next_job(rig: Rig) -> None:
    """What its time limit ended stays ended, though the worker and its event loop live on."""
    rig.app(APP + time_limits_after("S"))
    cut, after = rig.enqueue("waits_on"), rig.enqueue("fine")
    rig.run_burst()
    assert rig.job(cut).reason == "timed_out"
    assert rig.ledger.ends(after)
    assert not rig.ledger.ends(cut)
    assert {entry.pid for entry in rig.ledger.starts(cut)} == {entry.pid for entry in rig.ledger.starts(after)}


@on_spool
def test_late_alarm_never_hits_the_next_job(rig: Rig) -> None:
    """Jobs far below their limit, between others that end just when their alarm comes: only those are timed out."""
    rig.app(APP)
    times = [seconds for number in range(24) for seconds in (0.06 + number % 8 * 0.007, 0.002)] + [3600]
    jobs = [
        (rig.enqueue("near", seconds, timeout_ms=60 if seconds > 0.05 else 3_600_000), seconds) for seconds in times
    ]
    rig.run_burst(n=2)
    timed_out = 0
    for job, seconds in jobs:
        found = rig.store.get("default", job)
        if found is None:
            assert rig.ledger.ends(job), f"{job} completed without an end"
            assert not rig.ledger.entries("T", job), f"{job} was timed out and completed"
        else:
            assert (found.state, found.reason) == (State.DEAD, "timed_out")
            assert seconds > 0.05, f"{job} of {seconds} s was hit by another's alarm"
            timed_out += 1
    stats = rig.stats()
    assert stats.totals["completed"] + stats.totals["dead"] == len(jobs)
    assert (stats.totals["timed_out"], stats.totals["crashed"]) == (timed_out, 0)
    assert timed_out > 0, "no alarm came: this run proved nothing"


def test_cancel_ends_waiting_and_running_jobs_and_none_is_retried(rig: Rig) -> None:
    """Pending and delayed ones are gone at once; running ones meet JobCancelled, or SIGKILL after the grace."""
    rig.app(APP)
    running, deaf = rig.enqueue("patient"), rig.enqueue("hears_nothing")
    pool = rig.start("--grace", "300ms", n=2)
    rig.until_started(running)
    rig.until_started(deaf)
    pending, delayed = rig.enqueue("patient"), rig.enqueue("patient", delay_ms=3_600_000)
    words = rig.store.cancel("default", [pending, delayed, running, deaf])
    assert words == [ResultCode.CANCELLED, ResultCode.CANCELLED, ResultCode.MARKED, ResultCode.MARKED]
    stats = rig.until_counts(cancelled=4, active=0)
    assert not any(stats.counts.values())
    assert (stats.totals["retried"], stats.totals["crashed"], stats.totals["dead"]) == (0, 0, 0)
    assert len(rig.ledger.starts()) == 2
    assert not rig.ledger.starts(pending)
    # The pool lives on.
    pool.wait_ready(2)
    assert pool.stop() == 0
    assert rig.stats().totals["cancelled"] == 4


@on_spool
def test_cancel_raises_in_the_running_handler(rig: Rig) -> None:
    rig.app(APP)
    job = rig.enqueue("patient")
    rig.start("--grace", "1h", "--shutdown-timeout", "1h")
    rig.until_started(job)
    rig.store.cancel("default", [job])
    rig.until_counts(cancelled=1, active=0)
    assert len(rig.ledger.entries("C", job)) == 1


def test_limit_inside_a_call_of_the_store_leaves_the_store_whole(rig: Rig) -> None:
    """Handlers that enqueue all the time are cut off between two calls: what they enqueued is there, and no more."""
    rig.app(APP + time_limits_after("S"))
    jobs = rig.enqueue_many("floods", [()] * 6)
    pool = rig.start("-q", "default", "--grace", "1h", "--shutdown-timeout", "1h", n=2, BATCHQ_ENQUEUE_TIMEOUT="1h")
    stats = rig.until_counts(dead=6)
    assert (stats.totals["timed_out"], stats.totals["crashed"]) == (6, 0)
    counted = sum(int((rig.folder / f"count-{job}").read_text()) for job in jobs)
    leaves = rig.stats("leaves").totals["enqueued"]
    print(f"{rig.kind}: {leaves} jobs enqueued by handlers that were cut off")
    # Perhaps one more after the limit; and the one whose call the order waited for.
    assert counted <= leaves <= counted + 12
    assert not pool.lines("killed")
    for job in jobs:
        assert len(rig.ledger.entries("T", job)) == 1
    assert pool.stop() == 0
