"""Workers that hold the spool's write lock while their handler competes for the GIL."""

import sys

import pytest

from batchq.core.formats.states import State
from batchq.core.util import switch_interval
from batchq.spool.disk import fs
from batchq.spool.disk.writelock import WriteLock
from tests.support.pools import on_spool
from tests.support.snippets import override, time_limits_after

pytestmark = on_spool
on_linux = pytest.mark.skipif(sys.platform != "linux", reason="Only Linux lists the holders of a lock.")

INTERVALS = """
from batchq.spool.engine.database import Transaction

seen, save = [], Transaction.save
Transaction.save = lambda self: (seen.append(sys.getswitchinterval()), save(self))

@app.job(result=True, batch_claim=False)
def intervals(own):
    if own:
        sys.setswitchinterval(own)
    seen.clear()
    current_job().progress(1, 2)
    while not seen:
        pass
    app.enqueue("other", queue="other")
    while (interval := sys.getswitchinterval()) < 0.001:
        pass
    return [*set(seen), interval]
"""


def test_worker_shortens_only_the_default_switch_interval_and_only_while_it_writes(rig):
    rig.app(INTERVALS)
    jobs = rig.enqueue_many("intervals", [(None,), (0.002,)])
    rig.run_burst("-q", "default")
    assert [rig.job(job).result for job in jobs] == [[64e-6, 0.005], [0.002, 0.002]]


def test_interval_is_short_if_another_thread_unlocks_just_before_the_attempt(request, rig, monkeypatch):
    monkeypatch.setattr(switch_interval, "_may_change", True)
    first, second = (WriteLock(str(rig.folder / "lock")) for _ in range(2))
    for lock in (first, second):
        lock.open()
        request.addfinalizer(lock.close)
    first.lock()
    try_lock = fs.try_lock
    monkeypatch.setattr(fs, "try_lock", lambda fd: first.unlock() or try_lock(fd))
    second.lock()
    assert sys.getswitchinterval() == 64e-6


RUNAWAY = """
import ctypes, itertools
from batchq.spool.engine.database import Transaction

@app.job(max_attempts=1)
def runaway():
    is_writing = threading.Event()
    Transaction.save = lambda self: (is_writing.set(), time.sleep(3600))
    threading.Thread(target=quick.enqueue).start()
    is_writing.wait()
    while not any("->" in line and f" {os.getppid()} " in line for line in open("/proc/locks")):
        time.sleep(0.01)
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    note("R")
    # This holds the GIL without using the CPU.
    list(map(ctypes.PyDLL(None).sleep, itertools.repeat(3600)))

@app.job
def quick():
    pass
"""
RUNAWAY += override("batchq.spool.disk.writelock", _CHECK_S=0.05) + time_limits_after("R")


@on_linux
def test_job_that_blocks_the_master_times_out(rig):
    rig.app(RUNAWAY)
    rig.start("--grace", "100ms", "--lease", "1s")
    # The master reopens the spool after a fork, and only that wait has a time limit.
    leases = rig.store.leases("default").ends
    rig.until(lambda: rig.store.leases("default").ends != leases, "the master has renewed a lease")
    job = rig.enqueue("runaway", timeout_ms=10)
    assert rig.until_counts(dead=1).totals["timed_out"] == 1
    assert rig.job(job).state is State.DEAD
    rig.enqueue("quick")
    rig.until_counts(done=1)


@on_linux
def test_sigterm_stops_a_blocked_master_and_returns_the_job(rig):
    rig.app(RUNAWAY.replace('note("R")', 'note("S")'))
    job = rig.enqueue("runaway")
    pool = rig.start("--grace", "100ms", "--shutdown-timeout", "100ms", "--lease", "1s")
    rig.until_started(job)
    assert pool.stop() == 0
    assert rig.job(job).state is State.PENDING


COMPUTING = """
import re

@app.job(max_attempts=1, result=True)
def compute(number):
    total = 0
    for step in range(10):
        total += sum(number for _ in range(50_000))
        print("step", step)
        current_job().progress(step, 10)
    return total

@app.job(max_attempts=1, timeout=3)
def match():
    print("matching")
    current_job().progress(0, 1)
    re.match("(a+)+$", "a" * 99 + "b")
"""


@on_linux
@pytest.mark.slow
def test_endless_regular_expression_times_out_beside_computing_jobs_and_a_producer(rig):
    rig.app(COMPUTING)
    jobs = rig.enqueue_many("compute", [(n,) for n in range(100)])
    endless = rig.enqueue("match")
    jobs += rig.enqueue_many("compute", [(n,) for n in range(100, 200)])
    rig.start("-q", "default", n=8)
    sent = []

    def enqueue_until_done():
        sent.append(rig.enqueue("other", queue="other"))
        stats = rig.stats()
        return (stats.totals["completed"], stats.counts["dead"]) == (200, 1)

    rig.until(enqueue_until_done, "every job has ended")
    assert rig.job(endless).state is State.DEAD
    assert rig.stats().totals["timed_out"] == 1
    assert [rig.job(job).result for job in jobs] == [n * 500_000 for n in range(200)]
    assert rig.stats("other").counts["pending"] == len(sent)
