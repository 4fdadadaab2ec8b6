"""A real pool goes through an incident in one queue, and must go on serving another queue and a schedule.

The incident lasts until the healthy jobs have run. Its backlog outlasts it, so a starved queue never gets its turn.
"""

import re
from itertools import product

import pytest

from tests.support.pools import on_spool
from tests.support.snippets import override, time_limits_after

WORKERS, BACKLOG, MAILS, TICKS = 2, 300, 6, 2
#: In an outage, the jobs time out and the start hook fails too.
INCIDENTS = ("timeout", "raise", "crash", "memory", "cancel", "outage")
POOLS = {
    "plain": "",
    "async": "-c 2",
    "threads": "-c 2 --threads",
    "auto": "-n 2:4",
    "nopreload": "--no-preload",
    "kept": "--keep-worker",
}
IN_GATE = {"timeout:plain", "crash:auto", "outage:kept"}
#: These pools have no worker until the incident ends.
EMPTIED = {"outage:plain", "outage:threads", "outage:auto", "outage:nopreload"}
#: In these, healthy jobs share a process with jobs that crash, or with threads that cannot be cancelled.
SHARED = {"crash:async", "crash:threads", "cancel:threads"}

APP = """
import asyncio

INCIDENT = os.environ["INCIDENT"]
leaked = []


def is_sick():
    return os.path.exists("sick")


@app.on_worker_start
def connect():
    if INCIDENT == "outage" and is_sick():
        raise ConnectionRefusedError
    open(f"up-{os.getpid()}", "w").close()


@app.job(queue="deliveries", timeout=0.05, max_attempts="unlimited", backoff=[0])
async def deliver():
    if not is_sick():
        return
    note("S")
    if INCIDENT == "crash":
        os._exit(1)
    if INCIDENT == "memory" and not leaked:
        leaked.append(b"x" * (100 << 20))
    if INCIDENT in ("raise", "memory"):
        await asyncio.sleep(0.05)
        raise ConnectionResetError
    if INCIDENT != "cancel":
        note("R")
    while is_sick():
        await asyncio.sleep(0.02)


@app.job(queue="mail", backoff=[0])
async def send():
    note("E")


@app.job(queue="mail", backoff=[0])
async def tick():
    note("T")


app.schedule(tick, every=1)
"""
APP += time_limits_after("R") + override("batchq.master.group", MAX_BOOT_WAIT_S=0.2)


class Drill:
    def __init__(self, rig, cell, *more):
        """Start the pool and the incident."""
        self.rig = rig
        self.incident, kind = cell.split(":")
        rig.app(APP if kind == "async" else APP.replace("async def", "def").replace("await asyncio.", "time."))
        flags = ["--max-crashes", "1000", "--max-lost", "1000", *POOLS[kind].split(), *more]
        flags += ["--grace", "100ms" if kind == "threads" else "1h"]
        if self.incident == "memory":
            flags += ["--max-rss", "100MiB"]
        self.pool = rig.start(*flags, n=WORKERS, INCIDENT=self.incident)
        rig.until(lambda: self.is_whole() and self.has_booted(), "every worker has run its start hook")
        rig.release("sick")
        rig.enqueue_many("deliver", [()] * BACKLOG, "deliveries")
        self.until(lambda: len(self.hit_workers()) >= WORKERS, "the workers are hit")

    def hit_workers(self):
        # Without preload, the master does not postpone a timeout, which can then come before the job's first note.
        timed_out = {int(re.search(r"worker=\S+\.(\d+)\.", line)[1]) for line in self.pool.lines("timed_out")}
        return timed_out | {one.pid for one in self.rig.ledger.starts()}

    def is_whole(self):
        return sum((self.rig.folder / f"up-{pid}").exists() for pid in self.pool.workers()) >= WORKERS

    def has_booted(self):
        workers = self.pool.workers()
        return self.pool.registered("mail") and all((self.rig.folder / f"up-{pid}").exists() for pid in workers)

    def count(self, kind):
        return len({entry.job for entry in self.rig.ledger.entries(kind)})

    def until(self, condition, what):
        def check():
            assert self.pool.process.poll() is None, "the pool has exited"
            if self.incident == "cancel" and (started := self.rig.ledger.starts()):
                self.rig.store.cancel("deliveries", list({entry.job for entry in started}))
            return condition()

        self.rig.until(check, what)

    def send_mails(self):
        self.rig.enqueue_many("send", [()] * MAILS, "mail")

    def check_healthy_work(self):
        ticks = self.count("T")
        self.until(lambda: self.count("E") == MAILS, "the mails are sent")
        self.until(lambda: self.count("T") >= ticks + TICKS, "the schedule runs")
        totals = self.rig.stats("deliveries").totals
        assert totals["completed"] == 0
        assert totals["cancelled"] < BACKLOG

    def check_recovery(self):
        (self.rig.folder / "sick").unlink()
        self.until(lambda: self.count("E") == MAILS, "the mails are sent")
        totals = self.rig.until_counts("deliveries", pending=0, delayed=0, active=0).totals
        assert totals["completed"] + totals["cancelled"] == BACKLOG
        assert {entry.attempt for entry in self.rig.ledger.ends()} == {1}
        self.until(self.is_whole, "the pool has its size")
        assert self.pool.stop() == 0


CELLS = [f"{incident}:{pool}" for incident, pool in product(INCIDENTS, POOLS) if pool != "kept"]
CELLS += ["cancel:kept", "outage:kept"]


@pytest.mark.slow_variants("timeout:|outage:")
@on_spool
@pytest.mark.parametrize(
    "cell", [one if one in IN_GATE else pytest.param(one, marks=pytest.mark.slow) for one in CELLS]
)
def test_incident_in_one_queue(rig, cell):
    drill = Drill(rig, cell)
    drill.send_mails()
    if cell in EMPTIED:
        drill.until(lambda: len(drill.pool.lines("worker_failed")) > 10, "the pool keeps trying")
    elif cell not in SHARED:
        drill.check_healthy_work()
    drill.check_recovery()


@on_spool
@pytest.mark.parametrize(
    "cell",
    [one if one == "outage:plain" else pytest.param(one, marks=pytest.mark.slow) for one in sorted(EMPTIED | SHARED)],
)
def test_dedicated_worker_keeps_its_queue_out_of_an_incident(rig, cell):
    drill = Drill(rig, cell, "--dedicated", "mail")
    if cell in EMPTIED:
        drill.until(lambda: drill.pool.lines("workers_cant_start"), "no main worker is left")
    drill.send_mails()
    drill.check_healthy_work()
    drill.check_recovery()


@pytest.mark.slow
def test_redis_is_unavailable_during_the_timeouts(serve, rig_on):
    server = serve("--appendonly", "yes", "--appendfsync", "always")
    drill = Drill(rig_on(server), "timeout:plain")
    server.kill()
    drill.until(lambda: drill.pool.lines("store_unavailable"), "the master has noticed")
    server.start()
    drill.until(lambda: drill.pool.lines("store_back"), "the master has reconnected")
    drill.send_mails()
    drill.check_healthy_work()
    drill.check_recovery()
