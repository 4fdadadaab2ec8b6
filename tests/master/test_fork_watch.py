"""A job that waits for a thread that did not survive the fork is reported, with the remedy and its stack."""

import sys

import pytest

from tests.support.pools import on_spool

pytestmark = pytest.mark.cold

APP = """
import multiprocessing
from concurrent.futures import ThreadPoolExecutor
from batchq.master.tasks import fork_watch

fork_watch.CHECK_S = 0.05
executor = ThreadPoolExecutor(1)
executor.submit(int).result()


@app.job(batch_claim=False)
def healthy(wait):
    note("S")
    if wait == "pipe":
        os.read(os.pipe()[0], 1)
    elif wait == "process":
        multiprocessing.Semaphore(0).acquire()
    else:
        ThreadPoolExecutor().submit(threading.Event().wait, 3600).result()


@app.job
def stuck():
    executor.submit(int).result()
"""


@on_spool
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_only_the_job_that_waits_for_a_lost_thread_is_reported(rig):
    rig.app(APP)
    # The first check waits until something else wakes the master.
    pool = rig.start("--preload", "--log-level", "warning", "--sweep", "50ms", n=4)
    for wait in ("pipe", "process", "timed thread"):
        rig.until_started(rig.enqueue("healthy", wait))
    stuck = rig.enqueue("stuck")
    rig.until(lambda: any("stuck /" in line for line in pool.lines("stack")), "the stack is logged")
    [report] = [line for line in pool.lines("fork_hang") if stuck in line or "handler=healthy" in line]
    assert "handler=stuck" in report
    assert "--no-preload" in report
