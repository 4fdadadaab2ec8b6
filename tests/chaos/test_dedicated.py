"""A pool with dedicated workers loses no job, and runs none twice at once, whatever happens to its processes."""

import os
import signal
from itertools import pairwise

import pytest

from tests.chaos.judge import kill, runs_of

APP = """
import asyncio


def work(is_long=False):
    note("S")
    time.sleep(0.005)
    if is_long:
        hold()
    note("E")


app.job(name="work", backoff=[0], max_attempts=500)(work)
app.job(name="send", queue="mail", backoff=[0], max_attempts=500)(work)


@app.job(queue="hooks", backoff=[0], max_attempts=500)
async def deliver(is_long=False):
    note("S")
    await asyncio.sleep(0.02)
    while is_long and not os.path.exists("release"):
        await asyncio.sleep(0.02)
    note("E")
"""
HANDLERS = {"default": "work", "mail": "send", "hooks": "deliver"}
#: With four main workers, each table leaves room for short jobs beside the long ones.
TABLES = (
    "{ mail = { processes = 2 }, hooks = { concurrency = 20 } }",
    "{ hooks = { processes = 2, concurrency = 5 } }",
    "{ default = { processes = 2 }, mail = { processes = 2 } }",
    "{}",
)
# The lease outlasts the test, so no running worker can lose a job.
FLAGS = ("--pid-file", "pool.pid", "--lease", "12h", "--max-lost", "1000", "--max-crashes", "1000")


class Chaos:
    def __init__(self, rig, rng, server):
        self.rig, self.rng, self.server = rig, rng, server
        self.ids = {queue: [] for queue in HANDLERS}
        #: By pid, a time before which each killed worker was still alive.
        self.killed_ns = {}
        self.table = TABLES[0]
        rig.app(APP)
        self.start()
        for queue, handler in HANDLERS.items():
            self.ids[queue].append(rig.enqueue(handler, True, queue=queue))
            rig.until_started(self.ids[queue][0])

    def start(self):
        self.configure()
        self.pool = self.rig.start(*FLAGS, n=4, ready=False)
        self.rig.until(lambda: self.pool.lines("started"), "the master has started")

    def configure(self):
        (self.rig.folder / "pyproject.toml").write_text(f"[tool.batchq]\ndedicated = {self.table}")

    def add_jobs(self):
        """Enqueue jobs in every queue, and wait until each queue has begun with them."""
        added = {queue: self.rig.enqueue_many(handler, [()] * 30, queue) for queue, handler in HANDLERS.items()}
        for queue, ids in added.items():
            self.ids[queue] += ids
        self.rig.until(
            lambda: all({one.job for one in self.rig.ledger.starts()} & set(ids) for ids in added.values()),
            "every queue is served",
        )

    def kill_worker(self):
        workers = self.rig.until(lambda: self.pool.registered(self.rng.choice(list(HANDLERS))), "a worker is up")
        if killed := kill(self.rng.choice(workers)):
            self.killed_ns[killed.pid] = killed.before_ns

    def kill_master(self):
        workers = self.pool.workers()
        killed = kill(self.pool.pid)
        self.pool.wait()
        self.rig.until_clean()
        # It may have forked another worker just before.
        for pid in {*workers, *(one.pid for one in self.rig.ledger.starts())}:
            self.killed_ns.setdefault(pid, killed.before_ns)
        self.start()

    def reload(self):
        before = len(self.pool.lines("reloaded"))
        self.table = self.rng.choice([table for table in TABLES if table != self.table])
        self.configure()
        self.pool.send(signal.SIGHUP)
        self.rig.until(lambda: len(self.pool.lines("reloaded")) > before, "the pool has reloaded")

    def restart_redis(self):
        if self.server is not None:
            self.server.kill()
            self.server.start()

    def check(self):
        self.rig.release()
        for queue, ids in self.ids.items():
            self.rig.until_counts(queue, done=len(ids), pending=0, delayed=0, active=0, dead=0)
        runs = runs_of(self.rig.ledger)
        assert set(runs) == {job for ids in self.ids.values() for job in ids}
        for of_job in runs.values():
            assert of_job[-1].end is not None
            for run, following in pairwise(of_job):
                assert run.start.pid in self.killed_ns, f"{run} was repeated without a kill"
                assert following.start.at_ns > self.killed_ns[run.start.pid], f"{following} ran beside {run}"
                assert run.end is None or run.end.at_ns < following.start.at_ns, f"{following} ran beside {run}"
        assert self.pool.stop() == 0


def run(rig, rng, server):
    chaos = Chaos(rig, rng, server)
    faults = [chaos.kill_worker, chaos.kill_worker, chaos.kill_master, chaos.reload, chaos.restart_redis]
    faults *= max(1, int(os.environ.get("CHAOS_SECONDS") or 0) // 3)
    rng.shuffle(faults)
    for fault in faults:
        chaos.add_jobs()
        fault()
    chaos.check()
    print(f"{rig.kind}: {sum(map(len, chaos.ids.values()))} jobs, {len(faults)} faults")


@pytest.mark.process
def test_kills_reloads_and_outages_on_redis(durable_redis, rng):
    rig, server = durable_redis
    run(rig, rng, server)


@pytest.mark.slow
@pytest.mark.parametrize("rig", ["spool"], indirect=True)
def test_kills_and_reloads_on_the_spool(rig, rng):
    run(rig, rng, None)
