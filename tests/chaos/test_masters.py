"""Two pools on one store whose masters and workers are killed, stopped and continued at random."""

import contextlib
import os
import random
import signal
import subprocess
import sys
import time

import pytest
import redis

from tests.chaos.judge import runs_of
from tests.support.rig import Pool, Rig, is_running
from tests.support.servers import die_with_parent
from tests.support.waiting import DEADLINE_S

APP = """
@app.job(backoff=fixed(0.05), max_attempts=1000)
def work():
    note("S")
    time.sleep(0.004)
    note("E")
"""

OPTIONS = ("--lease", "500ms", "--max-crashes", "1000", "--max-lost", "1000")


#: Keeps the queue filled until its stdin closes, and records the accepted ids. It is a separate process because a
#: process stopped with the spool's write lock blocks all writers, and the test must remain free to send SIGCONT.
PRODUCER = """
import select, sys
from batchq.core.settings.config import load
from batchq.job import NewJob, new_id, pack_row
from batchq.stores.factory import open_store

url, prefix, accepted = sys.argv[1:]
store = open_store(url, load({"url": url, "prefix": prefix}, environ={}))
with open(accepted, "w") as file:
    while not select.select([sys.stdin], [], [], 0.01)[0]:
        if store.stats("default").counts["pending"] < 500:
            jobs = [NewJob(new_id(), pack_row("work")) for _ in range(200)]
            store.enqueue("default", jobs)
            file.writelines(f"{job.id}\\n" for job in jobs)
"""


def disturb(rig: Rig, pools: list[Pool], stopped: set[int], rng: random.Random) -> str:
    """Send SIGKILL, SIGSTOP or SIGCONT to a random master or worker, and return a label for the action."""
    pool = rng.choice(pools)
    victims = [pool.pid] if rng.random() < 0.25 else pool.workers()
    if not victims:
        return "none"
    pid = rng.choice(victims)
    action = rng.choice(("kill", "stop", "stop", "continue", "continue"))
    with contextlib.suppress(ProcessLookupError):
        if action == "kill":
            os.kill(pid, signal.SIGKILL)
        elif action == "stop":
            os.kill(pid, signal.SIGSTOP)
            stopped.add(pid)
        elif stopped:
            awoken = rng.choice(sorted(stopped))
            stopped.discard(awoken)
            os.kill(awoken, signal.SIGCONT)
    return f"{action}-{'master' if pid == pool.pid else 'worker'}"


@pytest.mark.slow_variants("spool")
@pytest.mark.parametrize("seconds", [3.0, pytest.param(60.0, marks=pytest.mark.chaos)], ids=["short", "full"])
def test_each_job_completes_once_despite_random_signals(rig: Rig, rng: random.Random, seconds: float) -> None:
    seconds = float(os.environ.get("CHAOS_SECONDS") or seconds) if seconds < 60 else seconds
    rig.app(APP)
    pools = [rig.start(*OPTIONS, n=3), rig.start(*OPTIONS, n=3)]
    stopped: set[int] = set()
    actions: list[str] = []
    accepted = rig.folder / "accepted"
    command = [sys.executable, "-c", PRODUCER, rig.url, rig.prefix, str(accepted)]
    producer = subprocess.Popen(command, stdin=subprocess.PIPE, preexec_fn=die_with_parent)
    rig.until(rig.ledger.starts, "jobs are running")
    began = time.monotonic()
    next_action = began
    while time.monotonic() - began < seconds:
        if time.monotonic() >= next_action:
            next_action = time.monotonic() + rng.uniform(0.02, 0.15)
            actions.append(disturb(rig, pools, stopped, rng))
        for number, pool in enumerate(pools):
            if pool.process.poll() is not None:
                pools[number] = rig.start(*OPTIONS, n=3, ready=False)
        time.sleep(0.01)

    for pid in stopped:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)
    producer.communicate(timeout=DEADLINE_S)
    assert producer.returncode == 0
    ids = accepted.read_text().split()
    for pool in pools:
        if is_running(pool.pid):
            pool.send(signal.SIGTERM)
    codes = [pool.wait() for pool in pools]
    rig.until_clean()
    last = rig.start(*OPTIONS, n=4)
    stats = rig.until_counts(done=len(ids), pending=0, delayed=0, active=0)
    rig.until(lambda: len(rig.store.leases("default").ends) == 4, "only the leases of live workers remain")
    assert last.stop() == 0
    rig.until_clean()

    # Each job has one recorded completion and ran to its end, and none is dead.
    stats = rig.stats()
    assert (stats.totals["completed"], stats.totals["enqueued"]) == (len(ids), len(ids))
    assert (stats.totals["dead"], stats.totals["dropped"], stats.totals["cancelled"]) == (0, 0, 0)
    runs = runs_of(rig.ledger)
    assert set(runs) == set(ids)
    assert all(any(run.end is not None for run in job_runs) for job_runs in runs.values())
    for job, job_runs in runs.items():
        tokens = [run.start.token for run in job_runs]
        assert len(set(tokens)) == len(tokens), f"{job}: two runs had the same token"
    assert not rig.store.leases("default").ends
    if rig.kind != "spool":
        # Shared tracebacks go in the sweep after the last job, and the pool may have stopped before it.
        rig.store.promote("default")
        client = redis.Redis.from_url(rig.url, decode_responses=True)
        left = {name.split(":")[-1] for name in client.scan_iter(f"{rig.prefix}:{{default}}:*") if ":mark:" not in name}
        assert left <= {"meta", "wake", "timer", "history", "runs", "run_names", "run_sizes", "run_gaps"}
    print(
        f"{rig.kind}: {len(ids)} jobs, {len(actions)} actions ({actions.count('kill-master')} masters and "
        f"{actions.count('kill-worker')} workers killed), {len(rig.pools)} masters in all, exit codes {codes}, "
        f"crashed {stats.totals['crashed']}, lost {stats.totals['lost']}, fenced {stats.totals['fenced']}, "
        f"{sum(map(len, runs.values())) - len(ids)} extra starts"
    )
