"""Tests for the memory use and the app imports of a long-running pool."""

import gc
import os
import signal
import time

import psutil
import pytest

from tests.support.pools import on_spool
from tests.support.rig import Pool, Rig
from tests.support.snippets import override

APP = """
@app.job
def small(number, text):
    return number


@app.job(max_attempts=1)
def fails(number):
    raise ValueError(f"number {number}")


@app.job
def short():
    note("S")
"""

#: At its usual size, this cache takes over 2 MiB in each worker, and is still filling after the first measurement.
SMALL_ERROR_CACHE = override("batchq.job", _MAX_RECENT_ERRORS=8)


def memory(pool: Pool) -> int:
    """Return the bytes of memory that are private to the pool's processes."""
    gc.collect()
    processes = [psutil.Process(pid) for pid in (pool.pid, *pool.workers())]
    return sum(int(process.memory_full_info().uss) for process in processes)


@pytest.mark.slow
def test_two_hundred_thousand_jobs_leave_memory_flat(rig: Rig) -> None:
    total, chunk = 200_000, 400
    rig.app(APP + SMALL_ERROR_CACHE)
    pool = rig.start("--dead-limit", "100", n=2)
    first = descriptors = 0
    began = time.monotonic()
    for done in range(0, total, chunk):
        rig.enqueue_many("small", [(number, "x" * 100) for number in range(chunk - 4)])
        rig.enqueue_many("fails", [(number,) for number in range(4)])
        rig.until(lambda: rig.stats().counts["pending"] < 5_000, "the pool keeps up")
        if done == total // 10:
            first, descriptors = memory(pool), psutil.Process(pool.pid).num_fds()
    rig.until(lambda: not any(rig.stats().counts[s] for s in ("pending", "active")), "all are done")
    took = time.monotonic() - began
    last = memory(pool)
    print(f"{rig.kind}: {total} jobs in {took:.0f} s; {first >> 20} MiB after a tenth, {last >> 20} MiB at the end")
    assert last < first * 1.1 + (4 << 20)
    assert psutil.Process(pool.pid).num_fds() <= descriptors + 8  # A store opens some lazily
    stats = rig.stats()
    assert stats.totals["completed"] == total - total // 100
    assert pool.stop() == 0


@on_spool
def test_app_is_imported_once_for_all_workers_and_their_replacements(rig: Rig) -> None:
    rig.app(APP + "open('imports', 'a').write('x')\n")
    pool = rig.start(n=2)
    workers = pool.workers()
    for worker in workers:
        os.kill(worker, signal.SIGKILL)
    assert rig.until_started(rig.enqueue("short")) not in workers
    assert (rig.folder / "imports").read_text() == "x"
