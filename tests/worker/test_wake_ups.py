"""Idle workers wake up for every job, never early, and otherwise sleep."""

import os
import signal
import sys
import time
from pathlib import Path

import pytest

from batchq.core.formats.states import State
from batchq.system.scoreboard import IDLE, Scoreboard
from tests.support.pools import on_redis, on_spool
from tests.support.rig import Rig, freeze
from tests.support.snippets import NO_POLLING, NO_POLLING_FLAGS

APP = """
@app.job
def tick():
    note("S")
"""


def test_idle_workers_are_notified_of_each_job(rig: Rig) -> None:
    rig.app(APP + NO_POLLING)
    rig.start(*NO_POLLING_FLAGS, n=3)
    for _ in range(50):
        rig.until_started(rig.enqueue("tick"))
    rig.until_counts(done=50)


def test_delayed_jobs_start_without_polling_and_never_early(rig: Rig) -> None:
    rig.app(APP + NO_POLLING)
    rig.start(*NO_POLLING_FLAGS, n=2)
    due_ns = {}
    for delay_ms in range(600, 0, -20):
        earliest_ns = time.monotonic_ns() + (delay_ms - 1) * 1_000_000
        due_ns[rig.enqueue("tick", delay_ms=delay_ms)] = earliest_ns
    rig.until_counts(done=30, promoted=30)
    assert not [entry for entry in rig.ledger.starts() if entry.at_ns < due_ns[entry.job]]


def test_idle_pool_sleeps(rig: Rig) -> None:
    rig.app(APP)
    rig.start(n=2).until_asleep()


def test_resuming_a_queue_wakes_its_pool(rig: Rig) -> None:
    rig.app(APP + NO_POLLING)
    pool = rig.start(*NO_POLLING_FLAGS, n=2)
    rig.store.pause("default")
    rig.enqueue_many("tick", [()] * 3)
    pool.until_asleep()
    rig.store.resume("default")
    rig.until_counts(done=3)


@on_redis
def test_suspended_idle_worker_keeps_no_job_from_other_workers(rig: Rig) -> None:
    rig.app(APP)
    pool = rig.start("--lease", "1h", "--pid-file", str(rig.folder / "pool.pid"), n=2)
    board = Scoreboard.at(str(rig.folder / "pool.pid.board"))
    rig.until(lambda: [board.slot(index).state for index in (0, 1)] == [IDLE, IDLE], "both are idle")
    stopped, other = pool.workers()
    at = next(index for index in (0, 1) if board.slot(index).process[0] == other)
    freeze(stopped)
    rig.until(lambda: pool.lines("worker_stopped"), "the master has noticed the stopped worker")
    jobs = [rig.enqueue("tick") for _ in range(4)]
    # The end of the lease is an hour away.
    rig.until_counts(done=4)
    assert {entry.pid for job in jobs for entry in rig.ledger.starts(job)} == {other}
    # Wait until the other worker has finished its store call.
    rig.until(lambda: board.slot(at).state == IDLE, "the other is idle")
    freeze(other)
    os.kill(stopped, signal.SIGCONT)
    job = rig.enqueue("tick")
    assert rig.until_started(job) == stopped
    rig.until_counts(done=5)
    assert rig.stats().totals["lost"] == 0
    os.kill(other, signal.SIGCONT)
    assert pool.stop() == 0


@on_spool
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux exposes the signal mask of a thread")
def test_only_the_main_thread_of_a_worker_receives_sigcont(rig: Rig) -> None:
    """Otherwise the main thread could start a job before the signal handler has run."""
    rig.app(APP)
    [worker] = rig.start(n=1).workers()

    def blocked() -> dict[int, bool]:
        found = {}
        for thread in Path(f"/proc/{worker}/task").iterdir():
            mask = (thread / "status").read_text().partition("SigBlk:")[2].split()[0]
            found[int(thread.name)] = bool(int(mask, 16) >> (signal.SIGCONT - 1) & 1)
        return found

    def is_done() -> bool:
        found = blocked()
        return len(found) > 1 and all(is_blocked != (one == worker) for one, is_blocked in found.items())

    rig.until(is_done, "all others block it")


@on_redis
def test_resumed_idle_worker_does_not_start_a_job_that_another_completed(rig: Rig) -> None:
    """Its blocking claim took the job before the master noticed that it was suspended."""
    rig.app(APP)
    pool = rig.start("--lease", "1h", "--pid-file", str(rig.folder / "pool.pid"), n=2)
    board = Scoreboard.at(str(rig.folder / "pool.pid.board"))
    rig.until(lambda: [board.slot(index).state for index in (0, 1)] == [IDLE, IDLE], "both are idle")
    frozen = pool.freeze()
    job = rig.enqueue("tick")
    claimed = [job.worker for job in rig.store.jobs("default", State.ACTIVE).jobs]
    stopped = int(claimed[0].rsplit(".", 2)[1]) if claimed else frozen[-1]
    pool.thaw(pid for pid in frozen if pid != stopped)
    rig.until_counts(done=1, active=0)
    os.kill(stopped, signal.SIGCONT)
    rig.until(lambda: stopped in pool.registered("default"), "the worker has registered again")
    again = rig.enqueue("tick")
    rig.until_counts(done=2, active=0)
    assert [len(rig.ledger.starts(one)) for one in (job, again)] == [1, 1]
    assert rig.stats().totals["fenced"] == 0
