"""A sequence, unique key or permit passes on only when the threads of an interrupted attempt have ended."""

import signal

import pytest

from batchq.core.formats.record import with_policy
from batchq.job import NewJob, pack_row
from tests.support.pools import on_redis
from tests.support.rig import freeze

pytestmark = on_redis

APP = """
import asyncio
from concurrent.futures import ThreadPoolExecutor


def block(name):
    os.write(_ledger, f"T {name} 0 0 {os.getpid()} 0\\n".encode())
    hold(name)


@app.job(max_attempts=1)
async def in_thread(name):
    await asyncio.to_thread(block, name)


@app.job(max_attempts=1, limit=1)
async def in_executor(name):
    await asyncio.get_running_loop().run_in_executor(ThreadPoolExecutor(1), block, name)


@app.job(max_attempts=1, threads=True)
def plain(name):
    thread = threading.Thread(target=block, args=[name])
    thread.start()
    thread.join()


@app.job
async def probe():
    pass
"""
CASES = [("in_thread", {"sequence": "s"}), ("in_thread", {"key": "in_thread k"}), ("in_executor", None)]


def start_job(rig, name, handler, policy, timeout_ms=None):
    """Return the pid of the worker, once the job's thread is running."""
    row = pack_row(handler, [name], timeout_ms=timeout_ms)
    rig.store.enqueue("default", [NewJob(name, with_policy(row, policy) if policy else row)])
    return rig.until(lambda: rig.ledger.entries("T", name), "the thread")[0].pid


def let_workers_turn(rig):
    """Run a job from start to end, so that outcomes from before it have been acknowledged."""
    done = rig.stats().totals["completed"]
    rig.enqueue("probe")
    rig.until(lambda: rig.stats().totals["completed"] > done, "the probe")


@pytest.mark.slow_variants("concurrent")
@pytest.mark.parametrize("flags", [("-c", "1"), ("-c", "4")], ids=["sync", "concurrent"])
def test_cancelled_job_stays_active_until_its_thread_ends(rig, flags):
    rig.app(APP)
    pool = rig.start("--grace", "10m", *flags, n=2)
    for n, (handler, policy) in enumerate([*CASES, ("plain", {"sequence": "s"})]):
        start_job(rig, name := f"job{n}", handler, policy)
        rig.store.cancel("default", [name])
        rig.until(lambda n=n: len(pool.lines("cancelling")) > n, "the interrupt")
        for _ in range(3):
            let_workers_turn(rig)
        assert rig.stats().counts["active"] == 1, (handler, policy)
        rig.release(name)
        rig.until_counts(active=0)
    assert not pool.lines("killed")


@pytest.mark.slow_variants("concurrent")
@pytest.mark.parametrize("flags", [(), ("-c", "4")], ids=["sync", "concurrent"])
def test_thread_that_outlives_the_grace_period_ends_before_its_job(rig, flags):
    rig.app(APP)
    pool = rig.start("--grace", "100ms", *flags)
    # A suspended master cannot time the job out before its thread has started.
    freeze(pool.pid)
    worker = start_job(rig, "job", *CASES[0], timeout_ms=100)
    pool.send(signal.SIGCONT)
    rig.until_counts(dead=1)
    assert worker not in pool.workers()
    assert rig.job("job").errors[0]["error"].startswith("killed: ran past its time limit")


def test_threads_of_other_jobs_do_not_hold_a_job_back(rig):
    rig.app(APP + "\n@app.job(limit=1, max_attempts=1, timeout=0.1)\nasync def sleeps(): await asyncio.sleep(600)")
    pool = rig.start("-c", "4", "--grace", "10m")
    start_job(rig, "other", *CASES[0])
    rig.enqueue("sleeps")
    rig.until_counts(dead=1, active=1)
    rig.release("other")
    assert not pool.lines("killed")


HANDLES_TIMEOUT = """
from batchq import Dead


@app.job(limit=1, timeout=0.1, catches_timeout=True)
async def handles(name):
    try:
        await asyncio.to_thread(block, name)
    except BaseException:
        if name == "gives up":
            raise Dead("too slow") from None
"""


@pytest.mark.slow_variants("sync")
@pytest.mark.parametrize("flags", [("-c", "1"), ("-c", "4")], ids=["sync", "concurrent"])
def test_handler_that_catches_its_timeout_and_ends_the_job_keeps_that_outcome(rig, flags):
    rig.app(APP + HANDLES_TIMEOUT)
    rig.start("--grace", "10m", *flags)
    rig.enqueue("handles", "returns")
    rig.until(lambda: rig.stats().totals["completed"] == 1, "the completion")
    rig.enqueue("handles", "gives up")
    rig.until_counts(dead=1)
