"""Pools report where their running jobs are, and keep that in the errors of attempts without a traceback."""

import os
import signal

import pytest

from batchq.features.history.running import running_attempt
from tests.support.pools import on_spool
from tests.support.rig import freeze, kill
from tests.support.snippets import FAST_STATUS, override, time_limits_after

QUICK = FAST_STATUS + override("batchq.worker.sampler", LONG_S=0.05, PAUSE_S=0.02)
APP = """
import asyncio, ctypes

def take_lock():
    hidden = "Zq7" + "value"
    note("S")
    threading.Event().wait()

async def read_page():
    note("S")
    await asyncio.sleep(600)

async def crunch():
    while True:
        sum(range(2_000_000))
        await asyncio.sleep(0)

@app.job(threads=True, max_attempts=1)
def waits():
    take_lock()

@app.job(threads=True, max_attempts=1)
def holds():
    hold()
    ctypes.PyDLL(None).sleep(600)

@app.job(max_attempts=1)
async def fetches():
    await read_page()

@app.job
async def gathers():
    await asyncio.gather(crunch())

@app.job(threads=True, max_attempts=1)
def wraps():
    try:
        take_lock()
    except JobTimeout as error:
        raise OSError("no reply") from error

@app.job(threads=True, max_attempts=1)
def swallows():
    try:
        take_lock()
    except JobTimeout:
        hold()

@app.job(threads=True, max_attempts=1)
def ignores():
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)
    take_lock()

def zähle():
    note("S")
    sum(range(10**12))

@app.job(threads=True, max_attempts=1)
def computes():
    zähle()

@app.job(max_attempts=1)
async def blocks():
    zähle()

@app.job(threads=True, max_attempts=1)
def grows():
    data = b"x" * (200 << 20); time.sleep(600)
"""


def until_place(rig, job_id, is_wanted):
    def found():
        running = running_attempt(rig.store, rig.job(job_id))
        return running and running.place and is_wanted(running.place) and running.place

    return rig.until(found, f"job {job_id} has its place")


def until_in(rig, job_id, *functions):
    return until_place(rig, job_id, lambda place: tuple(one.split()[0] for one in place.calls) == functions)


def trace_of_dead(rig, job_id):
    rig.until(lambda: rig.job(job_id).reason, f"job {job_id} is dead")
    return rig.job(job_id).errors[0]["trace"]


@pytest.mark.slow_variants("valkey|redis.*options1|options1.*redis")
@pytest.mark.parametrize("options", [("-n", "1", "-c", "4"), ("-n", "4")])
def test_each_job_has_its_own_place(rig, options):
    rig.app(APP + QUICK)
    rig.start(*options)
    waits, holds, fetches, gathers = map(rig.enqueue, ("waits", "holds", "fetches", "gathers"))
    place = until_place(rig, waits, lambda place: place.library == "threading.wait")
    line = (rig.folder / "app.py").read_text().splitlines().index("    threading.Event().wait()") + 1
    assert place.calls[0] == f"take_lock (app.py:{line})"
    until_place(rig, waits, lambda place: place.shares[0].function.startswith("take_lock (app.py:"))
    until_in(rig, waits, "take_lock", "waits")
    until_in(rig, holds, "hold", "holds")
    until_in(rig, fetches, "read_page", "fetches")
    until_in(rig, gathers, "crunch")
    assert "Zq7" not in str(rig.store.masters())


@on_spool
def test_c_call_that_holds_the_gil_is_reported_without_a_signal(rig):
    rig.app(APP + QUICK + override("batchq.master.places", LATE_MS=200))
    pool = rig.start()
    [worker], job = pool.workers(), rig.enqueue("holds")
    until_in(rig, job, "hold", "holds")
    # SIGUSR2 would end the C call, and with it the job.
    rig.release()
    until_place(rig, job, lambda place: place.shares[0].function == "a C call that holds the GIL" and place.calls)
    freeze(worker)
    until_place(rig, job, lambda place: not place.gil_held_ms)
    kill(worker)
    assert "a C call held the worker's GIL" in trace_of_dead(rig, job)


@pytest.mark.slow_variants("valkey")
def test_killed_attempts_keep_their_own_last_places(rig):
    rig.app(APP + QUICK)
    rig.start("-c", "2")
    waits, fetches = rig.enqueue("waits"), rig.enqueue("fetches")
    until_in(rig, waits, "take_lock", "waits")
    until_in(rig, fetches, "read_page", "fetches")
    os.kill(rig.until_started(waits), signal.SIGKILL)
    rig.until(lambda: rig.job(waits).errors and rig.job(fetches).errors, "both have an error")
    assert "in take_lock (app.py:" in rig.job(waits).errors[-1]["trace"]
    error = rig.job(fetches).errors[-1]
    assert "in read_page (app.py:" in error["trace"]
    assert error["trace"].endswith(f"{error['kind']}: {error['error']}\n")


@on_spool
@pytest.mark.parametrize("concurrency", ["1", pytest.param("2", marks=pytest.mark.slow)])
def test_next_start_keeps_the_last_place_of_a_killed_masters_job(rig, concurrency):
    rig.app(APP + QUICK)
    options = ("--pid-file", str(rig.folder / "pool.pid"), "--lease", "1h", "-c", concurrency)
    pool, job = rig.start(*options), rig.enqueue("waits")
    until_in(rig, job, "take_lock", "waits")
    pool.send(signal.SIGKILL)
    pool.wait()
    rig.until_clean()
    rig.start(*options)
    rig.until(lambda: rig.job(job).errors, "the job has an error")
    assert rig.job(job).errors[0]["trace"].startswith("Last seen in take_lock (app.py:")


@on_spool
@pytest.mark.parametrize("concurrency", ["1", "2"])
def test_timeout_keeps_its_traceback(rig, concurrency):
    rig.app(APP + time_limits_after("S"))
    rig.start("--timeout", "10ms", "-c", concurrency)
    expected = {"fetches": "read_page"}
    if concurrency == "1":
        expected |= {"waits": "take_lock", "wraps": "take_lock"}
    for handler, function in expected.items():
        trace = trace_of_dead(rig, job := rig.enqueue(handler))
        assert rig.job(job).reason == "timed_out"
        assert f"in {function}\n" in trace
        assert handler == "wraps" or "batchq/worker" not in trace


@on_spool
@pytest.mark.parametrize(
    ("handler", "grace"), [("ignores", "0"), pytest.param("swallows", "1h", marks=pytest.mark.slow)]
)
def test_timeout_without_a_traceback_keeps_the_last_place(rig, handler, grace):
    after_sample = """
from batchq.master.tasks.health import LimitWatch
enforce = LimitWatch._enforce_time
LimitWatch._enforce_time = lambda self, child, entry, run: (
    (child.interrupted_at or "threading.wait" in entry.last_seen(run.number)) and enforce(self, child, entry, run)
)
"""
    rig.app(APP + QUICK + after_sample)
    rig.release()
    rig.start("--timeout", "10ms", "--grace", grace)
    trace = trace_of_dead(rig, rig.enqueue(handler))
    assert "Last seen" in trace
    assert f"{handler} (app.py:" in trace


@on_spool
@pytest.mark.parametrize(
    ("handler", "concurrency", "start"),
    [
        ("computes", "1", "Last seen as it was killed, in"),
        ("computes", "2", "Last seen as it was killed, in"),
        pytest.param("blocks", "2", "The worker's event loop was in", marks=pytest.mark.slow),
    ],
)
def test_c_call_that_holds_the_gil_until_the_time_limit_has_its_place(rig, handler, concurrency, start):
    """The limit applies once the worker has used so much CPU time that it must be inside the call."""
    after_computing = """
import psutil
from batchq.master.tasks.health import LimitWatch
enforce = LimitWatch._enforce_time
LimitWatch._enforce_time = lambda self, child, entry, run: (
    psutil.Process(child.pid).cpu_times().user > 0.7 and enforce(self, child, entry, run)
)
"""
    rig.app(APP + after_computing + override("batchq.master.tasks.stacks", STUCK_S=60))
    rig.start("--timeout", "10ms", "--grace", "0", "-c", concurrency)
    line = (rig.folder / "app.py").read_text().splitlines().index("    sum(range(10**12))") + 1
    assert f"{start} zähle (app.py:{line}) < {handler} (app.py:" in trace_of_dead(rig, rig.enqueue(handler))


@on_spool
def test_job_that_is_too_short_for_samples_has_a_place_at_its_memory_limit(rig):
    rig.app(APP + override("batchq.worker.sampler", LONG_S=3600) + override("batchq.master.child", SAMPLE_WAIT_S=60))
    rig.start("--max-rss-hard", "200MiB")
    assert "in grows (app.py:" in trace_of_dead(rig, rig.enqueue("grows"))
