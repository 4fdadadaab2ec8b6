"""Tests for pools and workers that hang until their leases expire."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from batchq.system.scoreboard import IDLE, Scoreboard
from tests.support.pools import on_redis
from tests.support.rig import Rig, freeze, is_stopped, opened
from tests.support.servers import Server, flavours
from tests.support.snippets import FULL_PREFETCH
from tests.support.waiting import DEADLINE_S

APP = """
@app.job(backoff=fixed(0.1))
def gated():
    note("S")
    while current_job().token == 1 and not os.path.exists("gate"):
        time.sleep(0.01)
    note("E")


@app.job
def short():
    note("S")
    note("E")


@app.job
def brief(stop=False):
    note("S")
    if stop and not os.path.exists("stopped"):
        open("stopped", "w").close()
        os.kill(os.getpid(), signal.SIGSTOP)
    note("E")
"""


@on_redis
@pytest.mark.smoke
def test_late_outcome_of_a_frozen_pool_is_fenced_and_its_workers_get_new_ids(rig: Rig) -> None:
    rig.app(APP)
    job = rig.enqueue("gated")
    pool = rig.start("--lease", "600ms", n=2)
    late = rig.until_started(job)
    before = set(rig.store.leases("default").ends)
    frozen = pool.freeze()
    other = rig.start("--lease", "600ms")
    assert rig.until_started(job, times=2) != late
    stats = rig.until_counts(done=1, active=0)
    assert stats.totals["lost"] == 1
    rig.until(lambda: not before & set(rig.store.leases("default").ends), "both workers are reaped")
    assert other.stop() == 0
    os.close(os.open(rig.folder / "gate", os.O_CREAT))
    pool.thaw(frozen)

    rig.until(lambda: len(rig.ledger.ends(job)) == 2, "the late handler has ended")
    rig.until(lambda: rig.stats().totals["fenced"], "the late outcome is refused")
    stats = rig.stats()
    assert (stats.totals["completed"], stats.counts["completed"], stats.counts["active"]) == (1, 0, 0)
    first, second = rig.ledger.starts(job)
    assert (first.attempt, second.attempt) == (1, 1)
    assert first.token < second.token
    rig.until(lambda: pool.lines("fenced"), "the event is logged")

    pool.wait_ready(2)
    after = set(rig.store.leases("default").ends)
    assert len(after) == 2
    assert not after & before, "a sealed id was used again"
    jobs = rig.enqueue_many("short", [()] * 50)
    rig.until_counts(done=51)
    assert {entry.pid for entry in rig.ledger.starts() if entry.job in jobs} <= set(frozen[1:])
    assert pool.stop() == 0
    assert rig.stats().totals["fenced"] == stats.totals["fenced"]


@on_redis
def test_resumed_idle_pool_does_not_start_a_job_that_another_completed(rig: Rig) -> None:
    """Its blocking claim may have taken the job while the pool was frozen."""
    rig.app(APP)
    pool = rig.start("--lease", "1s", "--pid-file", str(rig.folder / "pool.pid"), n=2)
    before = set(rig.store.leases("default").ends)
    board = Scoreboard.at(str(rig.folder / "pool.pid.board"))
    rig.until(lambda: [board.slot(place).state for place in (0, 1)] == [IDLE, IDLE], "both are idle")
    frozen = pool.freeze()
    job = rig.enqueue("short")
    other = rig.start("--lease", "1s")
    rig.until_counts(done=1)
    rig.until(lambda: not before & set(rig.store.leases("default").ends), "the leases have expired")
    assert other.stop() == 0
    pool.thaw(frozen)
    rig.until(lambda: len(rig.store.leases("default").ends) == 2, "its workers have new ids")
    assert len(rig.ledger.starts(job)) == 1
    assert rig.stats().totals["fenced"] == 0
    assert pool.stop() == 0


@on_redis
def test_resumed_worker_does_not_start_prefetched_jobs_that_another_completed(rig: Rig) -> None:
    rig.app(APP + FULL_PREFETCH)
    pool = rig.start("--lease", "600ms", n=1)
    # Warm up the worker, so that it prefetches many jobs.
    rig.enqueue_many("brief", [()] * 100)
    rig.until_counts(done=100, active=0)
    jobs = rig.enqueue_many("brief", [(True,)] * 100)
    worker = rig.until_started(jobs[0])
    rig.until(lambda: is_stopped(worker), "the worker is stopped")
    pool.send(signal.SIGTTIN)
    rig.until_counts(done=200, active=0)
    begun = [entry.job for entry in rig.ledger.starts() if entry.pid == worker]
    os.kill(worker, signal.SIGCONT)
    rig.until(lambda: worker in pool.registered("default"), "the worker has a new id")
    assert [entry.job for entry in rig.ledger.starts() if entry.pid == worker] == begun
    assert pool.stop() == 0


@pytest.mark.process
def test_worker_that_resumes_before_it_is_reaped_keeps_its_new_jobs(tmp_path: Path, prefix: str) -> None:
    server = Server(flavours()[0])
    try:
        with opened(tmp_path, server.flavour, server.url, prefix) as rig:
            rig.app(APP)
            pool = rig.start("--lease", "1h", "--socket-timeout", "2s", "--pid-file", str(rig.folder / "pool.pid"), n=2)
            board = Scoreboard.at(str(rig.folder / "pool.pid.board"))
            rig.until(lambda: [board.slot(place).state for place in (0, 1)] == [IDLE, IDLE], "both are idle")
            rig.store.pause("default")
            jobs = rig.enqueue_many("gated", [()] * 2)
            freeze(server.pid)
            worker = pool.workers()[0]
            freeze(worker)
            rig.until(lambda: pool.lines("worker_stopped"), "the master has noticed the stopped worker")
            os.kill(worker, signal.SIGCONT)
            rig.until(lambda: pool.lines("store_unavailable"), "the master has tried to reap it")
            os.kill(server.pid, signal.SIGCONT)
            rig.store.resume("default")
            for job in jobs:
                rig.until_started(job)
            rig.until(lambda: pool.lines("store_back"), "the store is available again")
            pool.send(signal.SIGUSR1)
            rig.until(lambda: pool.lines("scoreboard"), "the master has finished that turn of its loop")
            os.close(os.open(rig.folder / "gate", os.O_CREAT))
            stats = rig.until_counts(done=2, active=0)
            assert [len(rig.ledger.starts(job)) for job in jobs] == [1, 1]
            # The worker itself may release a job that its abandoned blocking claim took, but the master releases none.
            assert (pool.lines("released"), stats.totals["fenced"]) == ([], 0)
            assert pool.stop() == 0
    finally:
        os.kill(server.pid, signal.SIGCONT)
        server.stop()


#: Seals a dead worker, releases the first of its claims, and is killed before the second.
REAPER = """
import os, signal, sys
from batchq.core.settings.config import load
from batchq.job import Released
from batchq.stores.factory import open_store

url, prefix, worker = sys.argv[1:]
store = open_store(url, load({"url": url, "prefix": prefix}, environ={}))
sealed = store.seal("default", worker)
assert len(sealed.claims) == 2
store.acknowledge("default", worker, [Released(sealed.claims[0])], again=True)
os.kill(os.getpid(), signal.SIGKILL)
"""


def test_sweep_finishes_the_work_of_a_killed_reaper(rig: Rig) -> None:
    rig.app(APP)
    gone = "gone.host.1.x"
    rig.store.register("default", gone, 600_000)
    jobs = rig.enqueue_many("short", [()] * 2)
    assert len(rig.store.claim("default", gone, 2, 0).claims) == 2
    reaper = subprocess.run([sys.executable, "-c", REAPER, rig.url, rig.prefix, gone], timeout=DEADLINE_S, check=False)
    assert reaper.returncode == -signal.SIGKILL
    assert rig.store.leases("default").ends[gone] == 0
    assert (rig.stats().counts["active"], rig.stats().counts["pending"]) == (1, 1)
    pool = rig.start("--lease", "600ms")
    stats = rig.until_counts(done=2, active=0)
    assert (stats.totals["lost"], stats.totals["released"], stats.totals["retried"]) == (1, 1, 0)
    assert [entry.attempt for job in jobs for entry in rig.ledger.starts(job)] == [1, 1]
    rig.until(lambda: gone not in rig.store.leases("default").ends, "the dead worker's lease is removed")
    assert pool.stop() == 0
