"""Workers that are killed at random under load."""

import os
import random
from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

import pytest

from batchq.core.formats.states import State
from batchq.job import Job
from tests.chaos.judge import Charge, Kill, extra_starts, kill_one, runs_of, unseen_starts
from tests.support.pools import on_redis
from tests.support.rig import Rig
from tests.support.snippets import FULL_PREFETCH


class Size(NamedTuple):
    """The number of jobs and of kills in a run."""

    jobs: int
    kills: int


SHORT = Size(800, 8)
FULL = Size(20_000, 40)
SIZES = [
    pytest.param(SHORT, id="short"),
    pytest.param(FULL, id="full", marks=pytest.mark.slow),
]

APP = """
@app.job(backoff=fixed(0.2), max_attempts=50)
def work(number):
    note("S")
    time.sleep(0.005)
    if number % 100 == 7 or (number % 10 == 3 and current_job().attempt == 1):
        note("F")
        raise ValueError("as planned")
    note("E")


@app.job(max_attempts=1)
def single():
    note("S")
    time.sleep(0.0004)
    note("E")
"""


def sized(size: Size) -> Size:
    """Scale the short run to CHAOS_SECONDS, if that is set."""
    seconds = float(os.environ.get("CHAOS_SECONDS") or 0)
    return Size(int(seconds) * 600, int(seconds) * 3) if seconds and size == SHORT else size


def kill_during_run(rig: Rig, rng: random.Random, size: Size) -> list[Kill]:
    """Kill workers at evenly spaced points of the progress, and wait until all jobs have ended."""

    def until_ended(jobs: int) -> None:
        rig.until(lambda: (totals := rig.stats().totals)["completed"] + totals["dead"] >= jobs, f"{jobs} have ended")

    kills = []
    for number in range(size.kills):
        until_ended(1 + size.jobs * number // size.kills)
        kills.append(rig.until(lambda: kill_one(rig.pools[0], rng), "a worker is killed"))
    until_ended(size.jobs)
    return kills


@pytest.mark.parametrize("size", SIZES)
def test_no_job_is_lost_and_only_kills_cause_repeats(rig: Rig, rng: random.Random, size: Size) -> None:
    """A tenth of the jobs fail once, and a hundredth always fail. Only the latter may die."""
    size = sized(size)
    rig.app(APP)
    ids = []
    for first in range(0, size.jobs, 400):
        numbers = range(first, min(first + 400, size.jobs))
        ids += rig.enqueue_many("work", [(number,) for number in numbers if number % 100 != 7])
        ids += rig.enqueue_many("work", [(number,) for number in numbers if number % 100 == 7], max_attempts=4)
    failing = {job for job in ids if rig.job(job).max_attempts == 4}
    assert len(failing) == size.jobs // 100
    pool = rig.start("--max-crashes", "50", n=4)
    kills = kill_during_run(rig, rng, size)

    stats = rig.stats()
    dead = {job.id for page in dead_pages(rig) for job in page}
    assert dead == failing
    assert stats.totals["completed"] == size.jobs - len(failing)
    assert not any(stats.counts[state] for state in ("pending", "delayed", "active"))
    runs = runs_of(rig.ledger)
    assert set(runs) == set(ids)
    for job, job_runs in runs.items():
        last = job_runs[-1].end
        if job not in failing:
            assert last is not None, f"{job} completed without an end: {job_runs}"
            assert last.kind == "E", f"{job} completed without an end: {job_runs}"
    extra = extra_starts(runs, kills)
    assert stats.totals["crashed"] <= len(kills)
    assert pool.stop() == 0
    rig.until_clean()
    print(
        f"{rig.kind}: {size.jobs} jobs, {len(kills)} kills, {extra} extra starts, {stats.totals['crashed']} charged, "
        f"{len(dead)} dead"
    )


@on_redis
@pytest.mark.parametrize("size", SIZES)
def test_kill_does_not_fail_prefetched_jobs_that_never_started(rig: Rig, rng: random.Random, size: Size) -> None:
    size = sized(size)
    jobs = size.jobs * 5
    rig.app(APP + FULL_PREFETCH)
    ids = [job for first in range(0, jobs, 400) for job in rig.enqueue_many("single", [()] * min(400, jobs - first))]
    pool = rig.start(n=4)
    kills = kill_during_run(rig, rng, size._replace(jobs=jobs))
    runs = runs_of(rig.ledger)
    dead = {job.id: job for page in dead_pages(rig) for job in page}
    # The error of a crash names the worker: host.boot.pid.random.
    charges = [
        Charge(job.id, int(job.errors[0]["worker"].split(".")[-2]), job.errors[0].get("started_ms", 0))
        for job in dead.values()
    ]
    by_worker = Counter(charge.pid for charge in charges)
    assert set(by_worker) <= {one.pid for one in kills}
    assert set(by_worker.values()) <= {1}, f"one kill cost several jobs: {by_worker}"
    assert {(job.reason, job.attempt) for job in dead.values()} <= {("crashed", 1)}
    for job, job_runs in ((job, runs.get(job, [])) for job in ids):
        if job not in dead:
            assert job_runs, f"{job} completed and never began"
            assert job_runs[-1].end is not None, f"{job} completed without an end"
    # A kill can land in the few microseconds between the scoreboard update and the handler's first line.
    unseen = unseen_starts(rig.ledger, charges, kills)
    extra = extra_starts(runs, kills)
    stats = rig.stats()
    assert stats.totals["completed"] == jobs - len(dead)
    assert pool.stop() == 0
    rig.until_clean()
    print(
        f"{rig.kind}: {jobs} jobs in batches, {len(kills)} kills, {extra} extra starts, {len(dead)} dead "
        f"({unseen} before their first line)"
    )


def dead_pages(rig: Rig) -> Iterator[tuple[Job, ...]]:
    """Yield the dead jobs, page by page."""
    cursor = ""
    while True:
        page = rig.store.jobs("default", State.DEAD, cursor=cursor, limit=500)
        yield page.jobs
        if not (cursor := page.cursor):
            return
