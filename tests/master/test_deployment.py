"""Tests that reloading, resizing and stopping a pool disturb neither its running jobs nor its schedules."""

import signal

import pytest

from tests.support.dependencies import require
from tests.support.pools import on_spool
from tests.support.rig import is_running
from tests.support.snippets import NO_POLLING, NO_POLLING_FLAGS

#: A job fails if its worker gets a signal, because that is passed on to its subprocess. The handlers stay installed.
SUPERVISOR = """
OWNED = (signal.SIGTERM, signal.SIGUSR1)
children = []

def pass_on(number, frame=None):
    for child in children:
        child.send_signal(number)

def own_signals():
    for number in OWNED:
        signal.signal(number, pass_on)

def supervise(name):
    children.append(child := subprocess.Popen(["cat"], stdin=subprocess.PIPE))
    note("S")
    hold(name)
    child.communicate()
    assert child.returncode == 0
    note("E")
"""

#: Schedules see one tick for each byte of the file `clock`, so a stall cannot make them miss one. A master that
#: replaces itself adds a byte, so a tick passes during each reload, while no master's loop runs.
CLOCK = """
from pathlib import Path
from batchq.features.schedules.scheduler import Scheduler

class FileClock:
    def __init__(self, store):
        self.store = store

    def __getattr__(self, name):
        return getattr(self.store, name)

    def now_ms(self):
        return START_MS + TICK_MS * os.path.getsize("clock")

Scheduler._store = property(lambda self: self.clock, lambda self, store: setattr(self, "clock", FileClock(store)))
if Path("master").read_text() == str(os.getpid()):
    with open("clock", "a") as file:
        file.write("x")
"""
START_MS, TICK_MS = 1_700_000_000_000, 100

TICK = """
@app.job(threads=True)
def tick():
    note("T")

app.schedule(tick, every=TICK_MS / 1000)
"""

SYNC = """
@app.job(max_attempts=1)
def plain(name):
    own_signals()
    supervise(name)
"""

CONCURRENT = """
import asyncio

app.on_worker_start(own_signals)

@app.job(max_attempts=1, threads=True)
def threaded(name):
    supervise(name)

@app.job(max_attempts=1)
async def awaits(name):
    for number in OWNED:
        asyncio.get_running_loop().add_signal_handler(number, pass_on, number)
    await asyncio.to_thread(supervise, name)
"""

CELERY = """
from celery import Celery

app = Celery(broker=os.environ["BATCHQ_URL"], broker_transport="batchq.celery:Transport")
app.conf.task_default_queue = "default"
app.conf.beat_schedule = {"tick": {"task": "tick", "schedule": TICK_MS / 1000}}

@app.task(name="tick")
def tick():
    note("T")

@app.task(name="task")
def task(name):
    own_signals()
    supervise(name)
"""

#: The source, the handlers and the flags of each kind of pool.
POOLS = {
    "sync": (SYNC + TICK, ["plain"], []),
    "concurrent": (CONCURRENT + TICK, ["threaded", "awaits"], ["-c", "4"]),
    "celery": (CELERY, ["task"], []),
}


def deploy(rig, kind, *, reloads):
    """Reload and stop a pool while jobs run, and return the times of the ticks that passed."""
    source, handlers, flags = POOLS[kind]
    clock, master = rig.folder / "clock", rig.folder / "master"
    clock.touch()
    master.touch()
    rig.app(f"START_MS, TICK_MS = {START_MS}, {TICK_MS}\n{CLOCK}{SUPERVISOR}{source}")
    pool = rig.start("--shutdown-timeout", "1h", *flags, n=2)
    master.write_text(str(pool.pid))
    rig.until(lambda: rig.store.schedules("default"), "the schedule is declared")
    jobs, ticks = [], []

    def until_ticked():
        ticks.append(START_MS + TICK_MS * (len(ticks) + 1))
        rig.until(lambda: rig.stats().totals["enqueued"] == len(jobs) + len(ticks), "the tick is enqueued")

    def start_jobs(name):
        for handler in handlers:
            jobs.append(rig.enqueue(handler, name))
            rig.until_started(jobs[-1])

    for number in range(reloads):
        start_jobs(f"reload-{number}")
        pool.send(signal.SIGHUP)
        rig.until(lambda done=number: pool.log().count(" reloaded ") > done, "the pool has reloaded")
        until_ticked()
        rig.release(f"reload-{number}")
        rig.until(lambda: not any(is_running(run.pid) for run in rig.ledger.starts()), "the old workers have exited")

    start_jobs("stop")
    pool.send(signal.SIGTERM)
    rig.until(lambda: " stopping " in pool.log(), "the pool is stopping")
    for _ in range(2):
        with clock.open("a") as file:
            file.write("x")
        until_ticked()
    late = [rig.enqueue(handler, "stop") for handler in handlers]
    rig.release("stop")
    assert pool.wait() == 0
    assert sorted(entry.job for entry in rig.ledger.starts()) == sorted(jobs)
    assert sorted(entry.job for entry in rig.ledger.ends()) == sorted(jobs)
    stats = rig.stats()
    assert (stats.counts["dead"], stats.counts["active"]) == (0, 0)
    assert stats.counts["pending"] >= len(late) + 2
    return ticks


@pytest.mark.slow_variants("concurrent")
@on_spool
@pytest.mark.parametrize("kind", ["sync", "concurrent"])
def test_reload_and_stop_let_jobs_finish_that_own_signals(rig, kind):
    deploy(rig, kind, reloads=1)


@pytest.mark.slow
@pytest.mark.parametrize("kind", POOLS)
def test_ten_reloads_and_a_stop_fail_no_job_and_miss_no_tick(redis_rig, kind):
    require("celery")
    ticks = deploy(redis_rig, kind, reloads=10)
    redis_rig.run_burst(*POOLS[kind][2])
    assert sorted(int(entry.job.rpartition("@")[2]) for entry in redis_rig.ledger.entries("T")) == ticks


@on_spool
def test_quiet_and_scaling_down_send_no_signal_and_a_stop_wakes_idle_workers(rig):
    rig.app(NO_POLLING + SUPERVISOR + SYNC)
    pool = rig.start("--shutdown-timeout", "1h", *NO_POLLING_FLAGS, n=2)
    for _ in range(2):
        rig.until_started(rig.enqueue("plain", "release"))
    for number in (signal.SIGTSTP, signal.SIGCONT, signal.SIGTTOU):
        # CONT would discard a pending TSTP.
        logged = pool.log()
        pool.send(number)
        rig.until(lambda before=logged: pool.log() != before, "the master has handled the signal")
    rig.until(lambda: pool.lines("resized"), "the pool is resized")
    rig.release()
    rig.until_counts(done=2)
    rig.until(lambda: len(pool.workers()) == 1, "the surplus worker has exited")
    pool.until_asleep()
    assert pool.stop() == 0
