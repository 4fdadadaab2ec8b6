"""Tests for the recovery of a killed worker's running and prefetched jobs."""

import os
import signal

import pytest
import redis

from batchq.core.formats.states import State
from tests.support.pools import on_redis, on_spool
from tests.support.rig import Rig, kill
from tests.support.snippets import FULL_PREFETCH, HELD

APP = """
@app.job(backoff=fixed(0.6))
def once(seconds):
    note("S")
    if current_job().attempt == 1:
        time.sleep(seconds)
    note("E")


@app.job
def short():
    note("S")
    note("E")


"""


@pytest.mark.smoke
def test_worker_crash_counts_an_attempt_only_for_the_running_job(rig: Rig) -> None:
    rig.app(APP + FULL_PREFETCH)
    # Warm up the worker, so that it prefetches short jobs together with the long one.
    warm = rig.enqueue_many("short", [()] * 40)
    pool = rig.start("--lease", "1h")
    rig.until_counts(done=40)
    rig.store.pause("default")
    before = rig.enqueue_many("short", [()] * 3)
    job = rig.enqueue("once", 3600)
    behind = rig.enqueue_many("short", [()] * 5)
    rig.store.resume("default")
    worker = rig.until_started(job)
    # The pause keeps the retry from starting while the job is inspected.
    rig.store.pause("default")
    os.kill(worker, signal.SIGKILL)
    rig.until_counts(crashed=1)
    delayed = rig.job(job)
    assert (delayed.attempts, delayed.attempt, delayed.crashes) == (1, 1, 1)
    assert "SIGKILL" in delayed.errors[0]["error"]
    rig.store.resume("default")

    stats = rig.until_counts(done=40 + 3 + 1 + 5)
    assert [(entry.attempt, entry.token) for entry in rig.ledger.starts(job)] == [(1, 1), (2, 2)]
    first, second = rig.ledger.starts(job)
    assert second.at_ns - first.at_ns >= 600_000_000
    for other in [*before, *behind, *warm]:
        assert {entry.attempt for entry in rig.ledger.starts(other)} == {1}, f"an attempt of {other} was spent"
    assert (stats.totals["crashed"], stats.totals["retried"], stats.totals["lost"]) == (1, 1, 0)
    assert pool.lines("reaped")
    assert pool.stop() == 0


@on_spool
def test_worker_killed_while_idle_is_replaced(rig: Rig) -> None:
    rig.app(APP)
    pool = rig.start(n=1)
    [worker] = pool.workers()
    kill(worker)
    job = rig.enqueue("short")
    assert rig.until_started(job) != worker
    stats = rig.until_counts(done=1, active=0)
    assert stats.totals["crashed"] == stats.totals["lost"] == 0


@on_redis
def test_finished_but_unacknowledged_jobs_of_a_killed_worker_keep_their_attempt(rig: Rig) -> None:
    rig.app(APP + FULL_PREFETCH)
    rig.enqueue_many("once", [(0,)] * 60)
    pool = rig.start(n=1)
    rig.until_counts(done=60)
    rig.store.pause("default")
    # The handler is now known to be fast, so its jobs are acknowledged together at the end.
    batch = rig.enqueue_many("once", [(0,), (0,), (3600,), (0,), (0,)])
    rig.store.resume("default")
    worker = rig.until_started(batch[2])
    os.kill(worker, signal.SIGKILL)
    stats = rig.until_counts(done=65)
    for number, job in enumerate(batch):
        starts = rig.ledger.starts(job)
        assert [entry.attempt for entry in starts] == ([1, 2] if number == 2 else [1, 1] if number < 2 else [1])
    assert stats.totals["crashed"] == 1
    assert stats.totals["dead"] == 0
    assert pool.stop() == 0


@on_spool
def test_job_dies_as_poison_after_max_crashes(rig: Rig) -> None:
    rig.app(
        """
@app.job(max_attempts=9, backoff=fixed(0))
def poison():
    note("S")
    os.kill(os.getpid(), signal.SIGKILL)
"""
    )
    job = rig.enqueue("poison")
    rig.run_burst("--max-crashes", "3")
    dead = rig.job(job)
    assert (dead.state, dead.reason, dead.attempt, dead.crashes) == (State.DEAD, "poison", 3, 3)
    assert "SIGKILL" in dead.errors[0]["error"]
    assert len(rig.ledger.starts(job)) == 3


def test_worker_with_corrupt_keys_does_not_block_the_reaping_of_others(redis_rig: Rig) -> None:
    rig = redis_rig
    rig.app(APP + HELD)
    lost = []
    for worker in ("lost.host.1.a", "lost.host.1.b"):
        rig.store.register("default", worker, 100)
        lost.append(rig.enqueue("short"))
        assert [claim.id for claim in rig.store.claim("default", worker, 1, 0).claims] == [lost[-1]]
    with redis.Redis.from_url(rig.url) as client:
        broken = [_break(client, f"{rig.prefix}:{{default}}:active:lost.host.1.a")]
        pool = rig.start("--lease", "1s", n=2)
        # The lost host's second worker is reaped.
        rig.until_started(lost[1])
        # The first job may count as lost, since it is not reaped within its lease. That is not an attempt.
        first = rig.enqueue("held")
        pids = [rig.until_started(first)]
        second = rig.enqueue("once", 3600)
        pids.append(rig.until_started(second))
        [name] = [worker for worker in rig.store.leases("default").ends if f".{pids[0]}." in worker]
        broken.append(_break(client, f"{rig.prefix}:{{default}}:active:{name}"))
        os.kill(pids[0], signal.SIGKILL)
        rig.until(lambda: pool.lines("worker_died"), "the master has noticed")
        os.kill(pids[1], signal.SIGKILL)
        rig.until(lambda: rig.ledger.ends(second), "the job of the second has been retried")
        assert [entry.attempt for entry in rig.ledger.starts(second)] == [1, 2]
        assert len(rig.ledger.starts(first)) == 1
        assert any(f"worker={name}" in line for line in pool.lines("reap_failed"))
        # Each try waits longer than the one before.
        assert len(pool.lines("reap_failed")) < 20
        rig.release()
        for key in broken:
            client.rename(f"{key}:whole", key)
    rig.until_counts(done=4, active=0)
    assert pool.stop() == 0


def _break(client: redis.Redis, key: str) -> str:
    """Move a set to another key, and put a string in its place."""
    # Do this atomically, because a sweep that finds no set assumes that the worker holds no jobs.
    with client.pipeline() as step:
        step.rename(key, f"{key}:whole")
        step.set(key, "broken")
        step.execute()
    return key
