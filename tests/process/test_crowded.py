"""More processes than processors: what waits for one is not taken for long."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from batchq.system.processors import RunDelay
from tests.process.rig import Rig, die_with_pytest

pytestmark = pytest.mark.skipif(not os.path.exists("/proc/self/schedstat"), reason="nothing tells who waited here")

BURN = "print(flush=True)\nwhile True: pass"


@pytest.fixture
def crowd() -> Iterator[int]:
    """One processor, for this process and what it starts, and six others that want it all the time."""
    before = os.sched_getaffinity(0)
    processor = min(before)
    with ExitStack() as stack:
        stack.callback(os.sched_setaffinity, 0, before)
        os.sched_setaffinity(0, {processor})
        for _ in range(6):
            burner = subprocess.Popen([sys.executable, "-c", BURN], stdout=subprocess.PIPE, preexec_fn=die_with_pytest)
            stack.callback(burner.wait)
            stack.callback(burner.kill)
            assert burner.stdout is not None
            stack.enter_context(burner.stdout)
            burner.stdout.readline()
        yield processor


def burn() -> tuple[float, float]:
    """Half a second by the clock. Answers in ms how long it was, and how long of it this thread ran."""
    began, own = time.perf_counter(), time.thread_time()
    while time.perf_counter() - began < 0.5:
        pass
    return 1000 * (time.perf_counter() - began), 1000 * (time.thread_time() - own)


def test_only_the_time_that_others_had_is_not_counted(crowd: int) -> None:
    """What is left is what it ran; and what it waited for anything else, also behind such a run."""
    run_delay = RunDelay()
    run_delay.begin_batch(128)
    took_ms, own_ms = burn()
    assert own_ms < took_ms / 2
    assert run_delay.off_run(took_ms) == pytest.approx(own_ms, abs=100)
    began = time.perf_counter()
    time.sleep(0.5)
    slept_ms = 1000 * (time.perf_counter() - began)
    assert run_delay.off_run(slept_ms) > 300
    assert run_delay.off_batch(took_ms + slept_ms) == pytest.approx(own_ms + 500, abs=200)


def test_worker_goes_on_with_whole_batches(redis_rig: Rig, crowd: int) -> None:
    """A job that does nothing is not taken for long, and nothing behind it given back, because others ran meanwhile."""
    rig, jobs = redis_rig, 40_000
    rig.app("@app.job\ndef nothing():\n    pass\n")
    for _ in range(jobs // 400):
        rig.enqueue_many("nothing", [()] * 400)
    rig.run_burst()
    totals = rig.stats().totals
    assert totals["completed"] == jobs
    # By the clock alone it is thousands. Each stall of the whole machine gives back two batches either way.
    assert totals["released"] < jobs / 25
