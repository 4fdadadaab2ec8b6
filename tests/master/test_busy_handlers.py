"""Tests for handlers that hold the global interpreter lock."""

import signal

from tests.support.pools import on_spool
from tests.support.rig import Rig, is_running

APP = """
import ctypes
os.mkfifo("release.fifo")


@app.job
def blocks():
    note("S")
    # PyDLL keeps the interpreter lock during the call, which returns when the test opens the FIFO.
    while ctypes.PyDLL(None).open(b"release.fifo", os.O_RDONLY) < 0:
        pass
    note("E")
"""


@on_spool
def test_busy_handler_keeps_its_lease_and_finishes_during_a_stop(rig: Rig) -> None:
    rig.app(APP)
    job = rig.enqueue("blocks")
    pool = rig.start("--lease", "300ms", "--shutdown-timeout", "1h")
    rig.until_started(job)
    [(worker, end_ms)] = rig.store.leases("default").ends.items()
    rig.until(lambda: rig.store.leases("default").ends[worker] > end_ms + 600, "it is renewed for two more leases")
    pool.send(signal.SIGTERM)
    rig.until(lambda: pool.lines("stopping"), "the pool is stopping")
    with open(rig.folder / "release.fifo", "r+b", buffering=0):
        assert pool.wait() == 0
    assert [entry.kind for entry in rig.ledger.entries()] == ["S", "E"]
    assert [rig.stats().totals[name] for name in ("completed", "lost", "fenced", "reaped")] == [1, 0, 0, 0]


@on_spool
def test_busy_handler_ends_with_its_master(rig: Rig) -> None:
    rig.app(APP)
    pool = rig.start()
    worker = rig.until_started(rig.enqueue("blocks"))
    pool.send(signal.SIGKILL)
    rig.until(lambda: not is_running(worker), "the worker is gone")
    assert not rig.ledger.ends()
