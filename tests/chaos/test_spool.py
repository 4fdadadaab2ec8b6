"""A spool that is shared by masters, workers, producers and commands while they are killed at random."""

import contextlib
import os
import random
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.chaos.judge import runs_of
from tests.support.pool_commands import call
from tests.support.pools import url_of
from tests.support.rig import Pool, Rig, check_spool, is_running, opened
from tests.support.servers import Servers, die_with_parent
from tests.support.waiting import DEADLINE_S

APP = """
@app.job(backoff=fixed(0.05), max_attempts=1000)
def work():
    note("S")
    time.sleep(0.003)
    note("E")
"""
OPTIONS = ("--lease", "1s", "--max-crashes", "1000", "--max-lost", "1000", "--no-fallback")

#: Each producer records ids after they were accepted. Its arguments are the spool, the id file and a unique name.
#: Lines are padded to 64 bytes, because SIGKILL can end a write at a page boundary.
HEAD = """
import itertools, os, sys, threading, time
from batchq.job import NewJob, pack_row
from batchq.spool import SpoolStore, drop
path, accepted, name = sys.argv[1:4]
out = os.open(accepted, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
def note(ids): os.write(out, "".join(f"{one:63}\\n" for one in ids).encode())
def jobs(who, n, size): return [NewJob(f"{name}-{who}-{n}-{m}", pack_row("work")) for m in range(size)]
"""
PRODUCERS = {
    "threads": """
store = SpoolStore(path)
def produce(who):
    for n in itertools.count():
        batch = jobs(who, n, 4)
        store.enqueue("default", batch)
        note(job.id for job in batch)
        time.sleep(0.03)
for who in range(3):
    threading.Thread(target=produce, args=(who,)).start()
""",
    "forks": """
store = SpoolStore(path)
store.enqueue("default", jobs("first", 0, 1))
note(job.id for job in jobs("first", 0, 1))
for n in itertools.count():
    pid = os.fork()
    if not pid:
        batch = jobs("child", n, 3)
        store.enqueue("default", batch)
        note(job.id for job in batch)
        os._exit(0)
    batch = jobs("parent", n, 3)
    store.enqueue("default", batch)
    note(job.id for job in batch)
    assert os.waitpid(pid, 0)[1] == 0
    time.sleep(0.02)
""",
    "drops": """
for n in itertools.count():
    batch = jobs("drop", n, 5)
    drop(path, [("default", job) for job in batch])
    note(job.id for job in batch)
    time.sleep(0.03)
""",
    "shell": """
import subprocess
for n in itertools.count():
    batch = jobs("mv", n, 2)
    text = "".join(f'{{"job":"work","id":"{job.id}"}}\\n' for job in batch)
    tmp = f"{path}/inbox/tmp/{name}-{n}"
    with open(tmp, "w") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    subprocess.run(["mv", tmp, f"{path}/inbox/new/"], check=True)
    note(job.id for job in batch)
    time.sleep(0.03)
""",
}

#: Commands that run during the kills. Each must succeed.
COMMANDS = (
    ("status", "--json"),
    ("jobs", "--limit", "5"),
    ("pause", "default"),
    ("resume", "default"),
    ("spool", "check"),
    ("spool", "ls"),
    ("workers",),
)


class SpoolUsers:
    """The producers and pools that share one spool."""

    def __init__(self, rig: Rig, folder: Path, rng: random.Random) -> None:
        self.rig = rig
        self.path = rig.url.removeprefix("spool:")
        self.accepted = folder / "accepted"
        self._rng = rng
        self._producers_started = 0
        self.kills = 0
        self.producers: dict[str, subprocess.Popen[bytes]] = {}
        self.pools: list[Pool] = []

    def start(self) -> None:
        """Start each producer and pool that is not running."""
        for kind, code in PRODUCERS.items():
            if kind not in self.producers or self.producers[kind].poll() is not None:
                self._producers_started += 1
                self.producers[kind] = subprocess.Popen(
                    [sys.executable, "-c", HEAD + code, self.path, str(self.accepted), f"p{self._producers_started}"],
                    env=self.rig.env(),
                    preexec_fn=die_with_parent,
                )
        self.pools = [pool for pool in self.pools if is_running(pool.pid)]
        while len(self.pools) < 2:
            self.pools.append(self.rig.start(*OPTIONS, n=2, ready=False))

    def kill_one(self) -> None:
        """Kill a random producer or worker, or occasionally a master."""
        pool = self._rng.choice(self.pools)
        victims = [*(one.pid for one in self.producers.values() if one.poll() is None), *pool.workers()]
        if self._rng.random() < 0.15:
            victims = [pool.pid]
        if victims:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._rng.choice(victims), signal.SIGKILL)
                self.kills += 1

    def kill_all(self) -> None:
        # The scan below misses a process whose exec has not set up its environment yet.
        for process in (*self.producers.values(), *(pool.process for pool in self.pools)):
            process.kill()
        while pids := self.rig.processes():
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        for producer in self.producers.values():
            producer.wait(DEADLINE_S)
        for pool in self.rig.pools:
            pool.process.wait(DEADLINE_S)
        self.rig.until_clean()


def run_command(rig: Rig, *command: str) -> None:
    call(rig, *command).ended(0)


@pytest.mark.process
@pytest.mark.parametrize("seconds", [3.0, pytest.param(60.0, marks=pytest.mark.chaos)], ids=["short", "full"])
def test_copy_of_a_spool_completes_every_accepted_job_after_random_kills(
    tmp_path: Path, servers: Servers, rng: random.Random, seconds: float
) -> None:
    seconds = float(os.environ.get("CHAOS_SECONDS") or seconds) if seconds < 60 else seconds
    first, second = tmp_path / "first", tmp_path / "second"
    first.mkdir()
    second.mkdir()
    with opened(first, "spool", url_of("spool", first, servers), "x") as rig:
        rig.app(APP)
        users = SpoolUsers(rig, tmp_path, rng)
        users.start()
        rig.until(lambda: rig.ledger.ends() and users.accepted.stat().st_size, "jobs are running")
        end = time.monotonic() + seconds
        commands_run = 0
        while time.monotonic() < end:
            users.start()
            time.sleep(rng.uniform(0.02, 0.2))
            for _ in range(rng.choice((1, 2, 3))):
                users.kill_one()
            if rng.random() < 0.2:
                run_command(rig, *COMMANDS[commands_run % len(COMMANDS)])
                commands_run += 1
        # Copy the spool in mid-run, with active claims, a write-ahead log and files under work/.
        users.kill_all()
        shutil.copytree(rig.url.removeprefix("spool:"), second / "spool", ignore=_fifos)
        check_spool(str(second / "spool"))
        if rig.ledger.path.exists():
            shutil.copy(rig.ledger.path, second / "ledger")
        kills = users.kills
    with opened(second, "spool", url_of("spool", second, servers), "x") as rig:
        rig.app(APP)
        rig.store.resume("default")
        rig.run_burst(*OPTIONS, n=4, within=60 + seconds)
        run_command(rig, "spool", "check", "--repair")
        accepted = (tmp_path / "accepted").read_text().split()
        stats = rig.stats()
        runs = runs_of(rig.ledger)
        assert len(accepted) == len(set(accepted))
        assert set(accepted) <= {job for job, job_runs in runs.items() if any(run.end for run in job_runs)}
        assert stats.totals["completed"] == stats.totals["enqueued"] == len(runs)
        assert stats.counts == dict.fromkeys(stats.counts, 0)
        assert os.listdir(second / "spool" / "inbox" / "bad") == []
        print(f"{len(accepted)} accepted, {len(runs)} run, {kills} killed, {commands_run} commands, {stats.totals}")


def _fifos(folder: str, names: list[str]) -> set[str]:
    """Return the notification FIFOs, which hold no data and cannot be copied."""
    return {name for name in names if os.path.basename(folder) in ("waiters", "waiting")}
