"""Tests that the subprocesses of a handler do not outlive its worker."""

import pytest

from tests.support.pool_commands import call
from tests.support.pools import on_spool
from tests.support.rig import Rig, is_running
from tests.support.snippets import time_limits_after

LEFTOVERS = """
import multiprocessing.popen_fork


@app.job(timeout=0.1, max_attempts=1)
def leaves(end):
    note("S")
    subprocess.Popen("sleep 1000 & exec sleep 1000", shell=True)
    subprocess.Popen(["nohup", "sleep", "1000"], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    multiprocessing.get_context("fork").Process(target=time.sleep, args=(1000,)).start()
    if end == "times out":
        # Ignore the interrupt, so that the master has to kill this worker.
        signal.signal(signal.SIGUSR1, signal.SIG_IGN)
    note("R")
    if end == "exits":
        os._exit(1)
    time.sleep(1000)
"""


@pytest.mark.slow_variants("cancelled|stopped|exits")
@on_spool
@pytest.mark.parametrize("end", ["times out", "exits", "cancelled", "stopped"])
def test_subprocesses_of_a_handler_end_with_its_worker(rig: Rig, end: str) -> None:
    rig.app(LEFTOVERS + time_limits_after("R") if end == "times out" else LEFTOVERS.replace("=0.1", "=3600"))
    grace = "1h" if end == "cancelled" else "200ms"
    pool = rig.start("--grace", grace, "--shutdown-timeout", grace, n=1)
    job = rig.enqueue("leaves", end)
    rig.until(lambda: rig.ledger.entries("R", job), "the subprocesses are running")
    worker = rig.ledger.starts(job)[0].pid
    if end == "cancelled":
        call(rig, "cancel", job).ended(0)
        rig.until_counts(cancelled=1)
    if end == "stopped":
        assert pool.stop() == 0
    rig.until(lambda: not is_running(worker), "the worker is gone")

    def left() -> list[int]:
        expected = {pool.pid, *pool.workers()}
        return [pid for pid in rig.processes() if pid not in expected]

    rig.until(lambda: not left(), "the subprocesses have exited")
