"""Tests for time limits and the cancellation of running jobs."""

import re
import time

import pytest

from batchq.core.formats.states import ResultCode, State
from tests.support.pools import on_redis, on_spool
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
def ignores_cancel():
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
        # The app's store must be usable immediately.
        app.enqueue("leaf", queue="leaves")
        raise


@app.job(queue="leaves")
def leaf():
    pass
"""


@on_spool
def test_time_limits_end_every_kind_of_handler(rig: Rig) -> None:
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
@pytest.mark.smoke
def test_attempt_after_a_timeout_is_delayed_by_the_backoff(rig: Rig) -> None:
    rig.app(APP + time_limits_after("T"))
    job = rig.enqueue("slow_at_first", timeout_ms=200)
    rig.run_burst()
    first, second = rig.ledger.starts(job)
    assert (first.attempt, second.attempt) == (1, 2)
    assert (second.at_ns - first.at_ns) / 1e9 >= 0.2
    assert rig.stats().totals["timed_out"] == 1


@on_spool
def test_timed_out_coroutine_does_not_continue_during_the_next_job(rig: Rig) -> None:
    rig.app(APP + time_limits_after("S"))
    cut, after = rig.enqueue("waits_on"), rig.enqueue("fine")
    rig.run_burst()
    assert rig.job(cut).reason == "timed_out"
    assert rig.ledger.ends(after)
    assert not rig.ledger.ends(cut)
    assert {entry.pid for entry in rig.ledger.starts(cut)} == {entry.pid for entry in rig.ledger.starts(after)}


@on_spool
def test_late_timeout_never_interrupts_the_next_job(rig: Rig) -> None:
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
    rig.app(APP)
    running, deaf = rig.enqueue("patient"), rig.enqueue("ignores_cancel")
    pool = rig.start("--grace", "300ms", n=2)
    rig.until_started(running)
    rig.until_started(deaf)
    pending, delayed = rig.enqueue("patient"), rig.enqueue("patient", delay_ms=3_600_000)
    codes = rig.store.cancel("default", [pending, delayed, running, deaf])
    assert codes == [ResultCode.CANCELLED, ResultCode.CANCELLED, ResultCode.MARKED, ResultCode.MARKED]
    stats = rig.until_counts(cancelled=4, active=0)
    assert not any(stats.counts.values())
    assert (stats.totals["retried"], stats.totals["crashed"], stats.totals["dead"]) == (0, 0, 0)
    assert len(rig.ledger.starts()) == 2
    assert not rig.ledger.starts(pending)
    # The pool keeps running.
    pool.wait_ready(2)
    assert pool.stop() == 0
    assert rig.stats().totals["cancelled"] == 4


@on_spool
@pytest.mark.smoke
def test_cancel_raises_in_the_running_handler(rig: Rig) -> None:
    rig.app(APP)
    job = rig.enqueue("patient")
    rig.start("--grace", "1h", "--shutdown-timeout", "1h")
    rig.until_started(job)
    rig.store.cancel("default", [job])
    rig.until_counts(cancelled=1, active=0)
    assert len(rig.ledger.entries("C", job)) == 1


def test_timeout_during_an_enqueue_leaves_the_store_usable(rig: Rig) -> None:
    rig.app(APP + time_limits_after("S"))
    jobs = rig.enqueue_many("floods", [()] * 6)
    pool = rig.start("-q", "default", "--grace", "1h", "--shutdown-timeout", "1h", n=2, BATCHQ_ENQUEUE_TIMEOUT="1h")
    stats = rig.until_counts(dead=6)
    assert (stats.totals["timed_out"], stats.totals["crashed"]) == (6, 0)
    counted = sum(int((rig.folder / f"count-{job}").read_text()) for job in jobs)
    leaves = rig.stats("leaves").totals["enqueued"]
    print(f"{rig.kind}: {leaves} jobs enqueued by handlers that were cut off")
    # Each job may add two: the enqueue that the interrupt waited for, and the one after the timeout.
    assert counted <= leaves <= counted + 12
    assert not pool.lines("killed")
    for job in jobs:
        assert len(rig.ledger.entries("T", job)) == 1
    assert pool.stop() == 0


STUBBORN = """
import ctypes, re, zlib

KINDS = {}
OPTIONS = dict(timeout=0.4, max_attempts=1)


def kind(function):
    KINDS[function.__name__] = function
    return function


@app.job(**OPTIONS)
def stubborn(name):
    note("S")
    KINDS[name]()
    note("E")


@app.job
def work():
    note("S")

@kind
def native_sleep():
    # This holds the interpreter lock, so no other thread or signal handler runs.
    ctypes.PyDLL(None).usleep(60_000_000)

@kind
def regular_expression():
    re.match("(a+)+$", "a" * 40 + "b")

@kind
def reads_a_fifo():
    os.mkfifo(f"fifo-{os.getpid()}")
    while True:
        try:
            open(f"fifo-{os.getpid()}").read()
        except BaseException:
            pass

@kind
def stops_itself():
    os.kill(os.getpid(), signal.SIGSTOP)
    time.sleep(3600)

@kind
def decompresses():
    packed = zlib.compress(b"0" * (64 << 20))
    while True:
        try:
            zlib.decompress(packed)
        except BaseException:
            pass

@kind
def swallows_exceptions():
    while True:
        try:
            time.sleep(0.2)
        except Exception:
            pass

@kind
def swallows_all():
    while True:
        try:
            time.sleep(0.2)
        except:
            pass

@kind
def generator():
    def numbers():
        while True:
            try:
                yield time.sleep(0.1)
            except Exception:
                pass
    for _ in numbers():
        pass

@kind
def finally_sleeps():
    try:
        time.sleep(3600)
    finally:
        time.sleep(3600)

@kind
def finalizer():
    class Slow:
        def __del__(self):
            time.sleep(3600)
    Slow()

@kind
def with_statement():
    class Quiet:
        def __enter__(self):
            return self
        def __exit__(self, *exc):
            return True
    while True:
        with Quiet():
            time.sleep(3600)
"""


@on_redis
def test_time_limit_ends_native_code_and_handlers_that_swallow_exceptions(rig: Rig) -> None:
    rig.app(STUBBORN + time_limits_after("S"))
    names = re.findall(r"@kind\ndef (\w+)", STUBBORN)
    jobs = {name: rig.enqueue("stubborn", name) for name in names}
    pool = rig.start("--grace", "300ms", "--lease", "1h", n=4, ready=False)
    rig.until_counts(dead=len(jobs))
    for name, job in jobs.items():
        assert (name, rig.job(job).reason) == (name, "timed_out")
        assert len(rig.ledger.starts(job)) == 1
        # Python ignores exceptions in finalizers, so that handler finishes late.
        assert name == "finalizer" or not rig.ledger.ends(job), name
    assert rig.stats().totals["lost"] == 0
    rig.until_started(rig.enqueue("work"))
    assert pool.stop() == 0
