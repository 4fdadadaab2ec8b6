"""Commands that run concurrently with a pool or with each other."""

import random
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

from batchq.core.formats.states import State
from tests.cli.apps import POOL_APP
from tests.support.facilities import needs_proc
from tests.support.pool_commands import app_on, call, key, server_of
from tests.support.rig import Rig
from tests.support.servers import Server
from tests.support.waiting import DEADLINE_S, let_pass


@pytest.mark.parametrize("rounds", [40, pytest.param(1000, marks=pytest.mark.slow)])
def test_cancel_requeue_and_purge_during_a_run_lose_and_repeat_no_job(rig: Rig, rounds: int) -> None:
    rig.app(POOL_APP)
    rng = random.Random(rounds)
    ids = rig.enqueue_many("work", [(0.01,)] * 10 * rounds)
    rig.store.pause("default")
    pool = rig.start(n=2)
    results: Counter[str] = Counter()
    with app_on(rig) as app:
        for turn in range(rounds):
            if turn == 1:
                rig.store.resume("default")
            some = rng.sample(ids, 5)
            results.update(f"cancel {code.value}" for code in app.cancel(some))
            results.update(f"requeue {code.value}" for code in app.requeue(rng.sample(ids, 5)))
            results["purged"] += rig.store.purge("default", State.PENDING, rng.sample(ids, 2))
            rig.stats()
    stats = rig.until_counts(pending=0, active=0, delayed=0)
    ended = [entry.job for entry in rig.ledger.ends()]
    assert len(ended) == len(set(ended)), "a job was done twice"
    totals = stats.totals
    assert totals["completed"] + totals["cancelled"] + totals["purged"] == len(ids)
    assert totals["completed"] >= len(ended) - results["cancel marked"]
    assert totals["purged"] == results["purged"]
    assert not results["requeue ok"], "a completed job that was not kept came back"
    assert results["cancel cancelled"]
    assert pool.stop() == 0


#: Runs a command that waits for the end of stdin before its first requeue, and receives SIGINT after it.
INTERRUPTED = """
import signal, sys
from batchq.cli import main
from batchq.spool import SpoolStore
from batchq.stores.redis.store import RedisStore

def interrupted(requeue):
    def wrapper(*args, **kwargs):
        print("ready", flush=True)
        sys.stdin.read()
        requeue(*args, **kwargs)
        signal.raise_signal(signal.SIGINT)
    return wrapper

for store in (SpoolStore, RedisStore):
    store.requeue = interrupted(store.requeue)
sys.exit(main())
"""


def test_concurrent_requeue_all_commands_requeue_each_job_once(rig: Rig) -> None:
    """One command is interrupted, and on Redis some jobs have lost their serialized data."""
    rig.app(POOL_APP)
    ids = rig.enqueue_many("fails", [()] * 160)
    rig.run_burst(n=2)
    gone = ids[::40] if rig.kind != "spool" else []
    if gone:
        server_of(rig).hdel(key(rig, "rows"), *gone)

    def start(*program: str) -> subprocess.Popen[bytes]:
        return subprocess.Popen(
            [sys.executable, *program, "requeue", "--all", "--yes", "--json"],
            cwd=rig.folder,
            env=rig.env(),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )

    shells = [start("-c", INTERRUPTED)]
    assert shells[0].stdout.readline() == b"ready\n"
    shells += [start("-m", "batchq") for _ in range(2)]
    rig.until(lambda: rig.store.stats("default").totals["requeued"], "another command has requeued jobs")
    outputs = [shell.communicate(timeout=DEADLINE_S) for shell in shells]
    assert [shell.returncode for shell in shells] == [130, 0, 0], outputs
    assert not any(b"Traceback" in err for _, err in outputs), outputs
    call(rig, "requeue", "--all", "--yes", "--json").ended(0)
    stats = rig.store.stats("default")
    assert (stats.counts["pending"], stats.counts["dead"]) == (len(ids) - len(gone), 0)
    rig.run_burst(n=2)
    assert rig.store.stats("default").counts["dead"] == len(ids) - len(gone)
    assert Counter(Counter(entry.job for entry in rig.ledger.starts()).values()) == Counter(
        {2: len(ids) - len(gone), 1: len(gone)} if gone else {2: len(ids)}
    )


@pytest.mark.parametrize("size", [20_000, pytest.param(500_000, marks=pytest.mark.slow)])
@needs_proc
def test_pool_keeps_running_jobs_during_an_import_with_bounded_memory(
    serve: Callable[..., Server], rig_on: Callable[..., Rig], size: int
) -> None:
    server = serve()
    rig = rig_on(server)
    rig.app(POOL_APP)
    with (rig.folder / "rows.ndjson").open("w") as file:
        file.writelines(f'{{"seconds": 0.0, "n": {n}}}\n' for n in range(size))
    rig.app(POOL_APP.replace("def work(seconds=0.0)", "def work(seconds=0.0, n=0)"))
    rig.start(n=2)
    peak = 0
    process = subprocess.Popen(
        [sys.executable, "-m", "batchq", "import", "--no-check", "rows.ndjson", "--job", "work", "-q", "bulk"],
        cwd=rig.folder,
        env=rig.env(),
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )

    def watch() -> None:
        nonlocal peak
        while process.poll() is None:
            try:
                status = Path(f"/proc/{process.pid}/status").read_text()
            except OSError:
                return
            found = [int(line.split()[1]) for line in status.splitlines() if line.startswith("VmRSS")]
            peak = max(peak, *found, 0)
            time.sleep(0.02)

    watcher = threading.Thread(target=watch)
    watcher.start()
    while process.poll() is None:
        probe = rig.enqueue("work")
        rig.until_started(probe)
        let_pass(0.1)
    watcher.join()
    assert process.returncode == 0
    assert rig.stats("bulk").totals["enqueued"] == size
    assert peak < 200 * 1024
