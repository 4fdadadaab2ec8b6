"""Wake-ups: none is lost, nothing is early, and an idle pool costs next to nothing."""

from __future__ import annotations

import os
import signal
import sys
import time
from pathlib import Path

import pytest

from batchq.core.states import State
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


def test_paused_queue_wakes_its_pool_when_it_is_resumed(rig: Rig) -> None:
    """Jobs that came while the queue was paused begin at the resume, not at some later look."""
    rig.app(APP + NO_POLLING)
    pool = rig.start(*NO_POLLING_FLAGS, n=2)
    rig.store.pause("default")
    rig.enqueue_many("tick", [()] * 3)
    pool.until_asleep()
    rig.store.resume("default")
    rig.until_counts(done=3)


@on_redis
def test_idle_worker_that_is_stopped_keeps_no_job_from_the_others(rig: Rig) -> None:
    """It may have asked for the next job already; when it goes on, it is there again."""
    rig.app(APP)
    pool = rig.start("--lease", "1h", "--pid-file", str(rig.folder / "pool.pid"), n=2)
    board = Scoreboard.at(str(rig.folder / "pool.pid.board"))
    rig.until(lambda: [board.slot(place).state for place in (0, 1)] == [IDLE, IDLE], "both are idle")
    stopped, other = pool.workers()
    at = next(place for place in (0, 1) if board.slot(place).process[0] == other)
    freeze(stopped)
    rig.until(lambda: pool.lines("worker_stopped"), "the master has seen it")
    jobs = [rig.enqueue("tick") for _ in range(4)]
    # The end of the lease is an hour away.
    rig.until_counts(done=4)
    assert {entry.pid for job in jobs for entry in rig.ledger.starts(job)} == {other}
    # It has let go of the store.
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
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells what a thread blocks")
def test_none_but_the_main_thread_of_a_worker_hears_that_it_goes_on(rig: Rig) -> None:
    """The main thread would begin what had come meanwhile before another one's handler has run."""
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
def test_idle_worker_that_goes_on_begins_nothing_that_others_have_done(rig: Rig) -> None:
    """Its master was late to see that it was stopped, and a job had come to it by then."""
    rig.app(APP)
    pool = rig.start("--lease", "1h", "--pid-file", str(rig.folder / "pool.pid"), n=2)
    board = Scoreboard.at(str(rig.folder / "pool.pid.board"))
    rig.until(lambda: [board.slot(place).state for place in (0, 1)] == [IDLE, IDLE], "both are idle")
    frozen = pool.freeze()
    job = rig.enqueue("tick")
    claimed = [job.worker for job in rig.store.jobs("default", State.ACTIVE).jobs]
    stopped = int(claimed[0].rsplit(".", 2)[1]) if claimed else frozen[-1]
    pool.thaw(pid for pid in frozen if pid != stopped)
    rig.until_counts(done=1, active=0)
    os.kill(stopped, signal.SIGCONT)
    rig.until(lambda: stopped in pool.registered("default"), "it is there again")
    again = rig.enqueue("tick")
    rig.until_counts(done=2, active=0)
    assert [len(rig.ledger.starts(one)) for one in (job, again)] == [1, 1]
    assert rig.stats().totals["fenced"] == 0
