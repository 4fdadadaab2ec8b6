"""Time spent waiting for a CPU does not count as a job's run time."""

import os
from pathlib import Path

import pytest

from batchq.system.processors import RunDelay
from tests.process.conftest import on_spool

pytestmark = pytest.mark.skipif(not os.path.exists("/proc/self/schedstat"), reason="needs Linux scheduler statistics")

#: Every job is too slow to be prefetched, but the kernel appears to report all of that time as run delay.
APP = """
from batchq.system.processors import RunDelay
from batchq.worker.sync import Worker

_start_ns = time.monotonic_ns()
RunDelay._ns = lambda self: 1000 * (time.monotonic_ns() - _start_ns)
# The helper thread goes by the wall clock alone.
Worker._watch = lambda self: None


@app.job
def work():
    time.sleep(0.03)
    note(app.store.stats("default").counts["active"])
"""


def kernel_delay_ms():
    return int(Path("/proc/self/schedstat").read_text().split()[1]) / 1e6


@pytest.mark.smoke
def test_run_delay_matches_the_kernel_counter():
    run_delay = RunDelay()
    before = kernel_delay_ms()
    run_delay.begin_batch(128)
    assert before <= run_delay._ns() / 1e6 <= kernel_delay_ms()


@pytest.mark.smoke
def test_run_delay_is_subtracted_once_per_run_and_per_prefetch(monkeypatch):
    readings_ms = iter([1000, 1400, 1410, 1410])
    monkeypatch.setattr(RunDelay, "_ns", lambda self: next(readings_ms) * 1_000_000)
    run_delay = RunDelay()
    run_delay.begin_batch(128)
    assert [run_delay.off_run(500), run_delay.off_run(500), run_delay.off_batch(1000)] == [100, 490, 590]


@on_spool
def test_worker_goes_on_with_whole_batches(rig):
    rig.app(APP)
    rig.enqueue_many("work", [()] * 11)
    rig.run_burst()
    assert [int(entry.kind) for entry in rig.ledger.entries()] == [1] + [10] * 10
    assert rig.stats().totals["released"] == 0
