"""Batch counts and callbacks while workers are killed."""

import json
import os
import random
import signal
from contextlib import suppress
from pathlib import Path

import pytest

from batchq import App, Batch
from tests.support.pools import STORES, url_of
from tests.support.rig import Rig, opened
from tests.support.servers import Servers

APP = """
_callbacks = os.open("callbacks", os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)


@app.job(max_attempts=20, backoff=fixed(0.05))
def work(n):
    job = current_job()
    # Both batches stay open until the kills are over, because a killed callback would run again.
    if n == 0 and not os.path.exists("release"):
        raise Snooze(0.1)
    if n % 10 == 3 and job.attempt == 1:
        raise ValueError("the first attempt fails")
    if n % 10 == 7:
        raise Dead("never")
    if n % 10 == 5 and job.token == 1:
        raise Snooze(0.1)
    time.sleep(0.002)


@app.job
def record_callback(batch):
    os.write(_callbacks, (current_job().id + " " + __import__("json").dumps(batch) + "\\n").encode())
"""


@pytest.mark.slow_variants("spool")
@pytest.mark.process
@pytest.mark.parametrize("kind", STORES)
def test_batches_count_each_job_and_run_each_callback_once_despite_kills(
    kind: str, tmp_path: Path, prefix: str, servers: Servers
) -> None:
    with opened(tmp_path, kind, url_of(kind, tmp_path, servers), prefix) as rig:
        run(rig, jobs=300, kills=6, seed=1)


@pytest.mark.slow
@pytest.mark.parametrize("kind", STORES)
def test_large_batch_counts_each_job_once_despite_kills(
    kind: str, tmp_path: Path, prefix: str, servers: Servers
) -> None:
    with opened(tmp_path, kind, url_of(kind, tmp_path, servers), prefix) as rig:
        run(rig, jobs=10_000, kills=60, seed=2)


def run(rig: Rig, *, jobs: int, kills: int, seed: int) -> None:
    rng = random.Random(seed)
    rig.app(APP)
    app = App(rig.url, prefix=rig.prefix, fallback=None)
    work = app.call("work")
    pool = rig.start("--max-crashes", "1000", "--max-lost", "1000", n=2)
    try:
        with app.batch("mixed", on_complete="record_callback", on_success="record_callback") as mixed:
            work.enqueue_many((n,) for n in range(jobs))
        # Some of these jobs finish before their batch is closed.
        with app.batch("good", on_complete="record_callback", on_success="record_callback") as good:
            for n in range(jobs // 10):
                work.enqueue(n * 10)
        work.enqueue_many((n * 10,) for n in range(jobs // 10))

        def workers_with_a_lease() -> list[int]:
            """Return the workers that hold a lease. A pool gives up if its workers die while they start."""
            names = rig.store.leases("default").ends
            return [pid for pid in pool.workers() if any(f".{pid}." in name for name in names)]

        # Kill at points of progress instead of at fixed times, because the machine may be slow.
        for left in sorted(rng.sample(range(jobs // 5, jobs), kills), reverse=True):
            rig.until(lambda left=left: mixed.progress().pending <= left, f"{left} are left", within=120)  # type: ignore[misc]
            with suppress(ProcessLookupError):
                os.kill(rng.choice(rig.until(workers_with_a_lease, "a worker claims")), signal.SIGKILL)
        requeued = requeue_some(rig, mixed, app)
        rig.until_counts(dead=jobs // 10)
        rig.release()
        check(rig, mixed, good, jobs, requeued)
    finally:
        app.close()


def requeue_some(rig: Rig, mixed: Batch, app: App) -> int:
    """Requeue one dead job of the unfinished batch, which then dies again. Return the number requeued."""
    rig.until(lambda: mixed.progress().dead > 0, "some are dead")
    [first] = list(app.jobs(state="dead", limit=1))
    assert app.requeue(first.id) == "ok"
    return 1


def check(rig: Rig, mixed: Batch, good: Batch, jobs: int, requeued: int) -> None:
    """Check the counts of the batches and of the queue, and that each callback ran once."""
    dead = jobs // 10
    numbers = mixed.wait(90)
    assert (numbers.total, numbers.completed, numbers.dead, numbers.cancelled) == (jobs, jobs - dead, dead, 0)
    assert good.wait(90).completed == jobs // 10
    stats = rig.until_counts(pending=0, active=0, delayed=0)
    # The jobs of both batches and of none, and three callbacks.
    assert stats.totals["enqueued"] == jobs + 2 * (jobs // 10) + 3
    assert stats.totals["dead"] == dead + requeued
    callbacks = [line.split(" ", 1) for line in (rig.folder / "callbacks").read_text().splitlines()]
    names = {mixed.id: "mixed", good.id: "good"}
    called = sorted(f"{names[id.partition('.')[0]]} {id.partition('.')[2]}" for id, _ in callbacks)
    assert called == ["good complete", "good success", "mixed complete"]
    [reported] = [json.loads(text) for id, text in callbacks if id == f"{mixed.id}.complete"]
    assert (reported["total"], reported["completed"], reported["dead"]) == (jobs, jobs - dead, dead)
