"""Tests for graceful and immediate stops, also during an outage of the store."""

import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from batchq.core.formats.states import State
from tests.support.pools import on_spool
from tests.support.rig import Pool, Rig, freeze, is_running, opened
from tests.support.servers import Server, flavours
from tests.support.snippets import HELD
from tests.support.waiting import let_pass

APP = (
    HELD
    + """
@app.job
def stubborn():
    note("S")
    while True:
        try:
            time.sleep(3600)
        except BaseException:
            note("X")


@app.job
def short():
    note("S")
    note("E")
"""
)

#: The master delays the kill at the end of a stop until only one worker is left.
KILL_LAST_WORKER = """
from batchq.master.pool import Shutdown
_kill = Shutdown.kill
Shutdown.kill = lambda self: len(self._pool) <= 1 and _kill(self)
"""

#: The master waits for every worker to exit by itself.
NEVER_KILL = """
from batchq.master.pool import Shutdown
Shutdown.kill = lambda self: None
"""


def until_signals_are_handled(rig: Rig, pool: Pool) -> None:
    """Wait until the master has acted on the signals that it has logged, which includes signalling its workers."""
    pool.send(signal.SIGUSR1)
    rig.until(lambda: pool.lines("scoreboard"), "the master has handled a later signal")


def attempts_spent(rig: Rig, job: str) -> int:
    return rig.job(job).attempt


@pytest.mark.parametrize(
    ("rig", "number"), [(flavours()[0], signal.SIGTERM), ("spool", signal.SIGINT)], indirect=["rig"]
)
@pytest.mark.smoke
def test_graceful_stop_finishes_running_jobs_and_releases_prefetched_ones(rig: Rig, number: signal.Signals) -> None:
    rig.app(APP)
    rig.enqueue_many("short", [()] * 30)
    pool = rig.start(n=1)
    rig.until_counts(done=30)
    rig.store.pause("default")
    running = rig.enqueue("held")
    behind = rig.enqueue_many("short", [()] * 6)
    rig.store.resume("default")
    rig.until_started(running)
    pool.send(number)
    rig.until(lambda: pool.lines("stopping"), "the pool is stopping")
    until_signals_are_handled(rig, pool)
    rig.release()
    assert pool.wait() == 0
    rig.until_clean()
    stats = rig.stats()
    assert (stats.totals["completed"], stats.counts["pending"], stats.counts["active"]) == (31, 6, 0)
    assert [attempts_spent(rig, job) for job in behind] == [0] * 6
    assert not rig.store.leases("default").ends, "a lease was left"
    # The released jobs run in their original order, as first attempts.
    rig.run_burst()
    ran = [entry for entry in rig.ledger.starts() if entry.job in behind]
    assert [entry.job for entry in ran] == behind
    assert {entry.attempt for entry in ran} == {1}


@on_spool
def test_job_longer_than_the_shutdown_timeout_is_interrupted_and_released(rig: Rig) -> None:
    rig.app(APP + KILL_LAST_WORKER)
    interruptible, stubborn = rig.enqueue("held"), rig.enqueue("stubborn")
    pool = rig.start("--shutdown-timeout", "400ms", "--grace", "300ms", n=2)
    rig.until_started(interruptible)
    rig.until_started(stubborn)
    began = time.monotonic()
    assert pool.stop() == 0
    took = time.monotonic() - began
    assert took >= 0.4
    rig.until_clean()
    for job in (interruptible, stubborn):
        released = rig.job(job)
        assert (released.state, released.attempt, released.crashes) == (State.PENDING, 0, 0)
        assert released.errors[0]["kind"] == "Interrupted"
    stats = rig.stats()
    assert (stats.totals["released"], stats.totals["crashed"], stats.totals["retried"]) == (2, 0, 0)
    assert not rig.ledger.ends()


@pytest.mark.slow_variants("SIGINT")
@on_spool
@pytest.mark.parametrize(
    "numbers",
    [(signal.SIGTERM, signal.SIGTERM), (signal.SIGINT, signal.SIGTERM), (signal.SIGQUIT,)],
    ids=lambda numbers: "-".join(n.name for n in numbers),
)
def test_second_stop_signal_or_sigquit_releases_running_jobs_immediately(
    rig: Rig, numbers: tuple[signal.Signals, ...]
) -> None:
    rig.app(APP)
    jobs = rig.enqueue_many("held", [()] * 2)
    pool = rig.start("--shutdown-timeout", "1h", n=2)
    for job in jobs:
        rig.until_started(job)
    for number in numbers:
        pool.send(number)
        rig.until(lambda: pool.lines("stopping") or pool.process.poll() is not None, "the pool is stopping")
    assert pool.wait() == 0
    rig.until_clean()
    assert [(rig.job(job).state, rig.job(job).attempt) for job in jobs] == [(State.PENDING, 0)] * 2
    assert rig.stats().totals["released"] == 2


def test_repeated_sigterm_on_heroku_lets_running_jobs_finish(redis_rig: Rig) -> None:
    redis_rig.app(APP)
    job = redis_rig.enqueue("held")
    pool = redis_rig.start("--shutdown-timeout", "1h", DYNO="worker.1")
    redis_rig.until_started(job)
    pool.send(signal.SIGTERM)
    redis_rig.until(lambda: pool.lines("stopping"), "the pool is stopping")
    pool.send(signal.SIGTERM)
    pool.send(signal.SIGUSR1)
    redis_rig.until(lambda: pool.lines("scoreboard") or pool.process.poll() is not None, "both signals are handled")
    redis_rig.release()
    assert pool.wait() == 0
    assert redis_rig.stats().totals["completed"] == 1


def test_repeated_sigint_until_exit_does_not_change_the_exit_code(redis_rig: Rig) -> None:
    redis_rig.app(APP)
    pool = redis_rig.start(n=1)
    while pool.process.poll() is None:
        pool.send(signal.SIGINT)
        let_pass(0.0005)
    assert pool.wait() == 0
    assert pool.lines("stopped")


@on_spool
def test_pool_grows_and_shrinks_by_signal(rig: Rig) -> None:
    rig.app(APP)
    pool = rig.start(n=1)
    pool.send(signal.SIGTTIN)
    pool.wait_ready(2)
    jobs = rig.enqueue_many("held", [()] * 2)
    for job in jobs:
        rig.until_started(job)
    pool.send(signal.SIGTTOU)
    until_signals_are_handled(rig, pool)
    rig.release()
    rig.until_counts(done=2)
    rig.until(lambda: len(pool.workers()) == 1, "one worker is left")
    pool.send(signal.SIGTTOU)
    last = rig.enqueue("short")
    rig.until_started(last)
    assert len(pool.workers()) == 1
    stats = rig.stats()
    assert (stats.totals["crashed"], stats.totals["released"]) == (0, 0)
    assert pool.stop() == 0


@pytest.fixture(params=flavours())
def server(request: pytest.FixtureRequest) -> Iterator[Server]:
    """A private Redis server that persists every write."""
    made = Server(request.param, "--appendonly", "yes", "--appendfsync", "always")
    yield made
    made.stop()


@pytest.fixture
def durable_rig(server: Server, tmp_path: Path, prefix: str) -> Iterator[Rig]:
    with opened(tmp_path, server.flavour, server.url, prefix) as made:
        yield made


@pytest.fixture(params=flavours())
def empty_server(request: pytest.FixtureRequest) -> Iterator[Server]:
    """A private Redis server without persistence."""
    made = Server(request.param)
    yield made
    made.stop()


@pytest.fixture
def volatile_rig(empty_server: Server, tmp_path: Path, prefix: str) -> Iterator[Rig]:
    with opened(tmp_path, empty_server.flavour, empty_server.url, prefix) as made:
        yield made


@pytest.mark.process
def test_stop_during_an_outage_reports_unreleased_jobs_and_exits_with_1(durable_rig: Rig, server: Server) -> None:
    durable_rig.app(APP + NEVER_KILL)
    job = durable_rig.enqueue("held")
    pool = durable_rig.start("--shutdown-timeout", "1s", "--grace", "500ms", "--lease", "1s", n=2)
    durable_rig.until_started(job)
    server.kill()
    durable_rig.release()
    durable_rig.until(lambda: durable_rig.ledger.ends(job), "the handler has ended")
    assert pool.stop() == 1
    durable_rig.until_clean()
    assert pool.lines("not_given_back")
    assert 1 <= len(pool.lines("store_unavailable")) <= 2 * 3, "an outage is a line or two a process"
    assert any("jobs=1" in line for line in pool.lines("not_settled"))
    assert not pool.lines("worker_died")
    server.start()
    durable_rig.start("--lease", "1s")
    durable_rig.until_started(job, times=2)
    stats = durable_rig.until_counts(done=1, active=0)
    assert [entry.attempt for entry in durable_rig.ledger.starts(job)] == [1, 1]
    assert (stats.totals["lost"], stats.totals["crashed"], stats.totals["dead"]) == (1, 0, 0)


@pytest.mark.smoke
def test_no_worker_outlives_a_killed_master(rig: Rig) -> None:
    rig.app(APP)
    job = rig.enqueue("held")
    pool = rig.start("--lease", "600ms", n=3)
    rig.until_started(job)
    workers = pool.workers()
    assert len(workers) == 3
    os.kill(pool.pid, signal.SIGKILL)
    pool.wait()
    rig.until(lambda: not any(map(is_running, workers)), "the workers are gone")
    assert rig.stats().counts["active"] == 1
    rig.release()
    rig.start("--lease", "600ms")
    rig.until(lambda: rig.stats().totals["lost"] == 1, "the job is found lost")
    rig.until_started(job, times=2)
    stats = rig.until_counts(done=1)
    assert [entry.attempt for entry in rig.ledger.starts(job)] == [1, 1]
    assert (stats.totals["crashed"], stats.totals["retried"], stats.totals["reaped"]) == (0, 0, 1)
    rig.until(lambda: len(rig.store.leases("default").ends) == 1, "the dead workers' leases are removed")


@pytest.mark.process
def test_pool_continues_after_the_server_restarts_empty(volatile_rig: Rig, empty_server: Server) -> None:
    rig, server = volatile_rig, empty_server
    rig.app(APP)
    job = rig.enqueue("held")
    pool = rig.start(n=2)
    rig.until_started(job)
    workers = pool.workers()
    server.kill()
    rig.until(lambda: pool.lines("store_unavailable"), "the outage is logged")
    server.start()
    rig.release()
    jobs = rig.enqueue_many("short", [()] * 20)
    rig.until(lambda: all(rig.ledger.ends(one) for one in jobs), "the new jobs have run")
    rig.until(lambda: rig.ledger.ends(job), "the handler has ended")
    rig.until(lambda: len(pool.lines("sealed")) == 2, "both workers took new ids")
    stats = rig.until_counts(done=20, active=0, pending=0)
    assert stats.totals["enqueued"] == 20
    rig.until(lambda: pool.lines("store_back"), "the master has noticed")
    assert pool.workers() == workers
    assert pool.stop() == 0


@pytest.mark.process
def test_hanging_server_does_not_block_the_stop(durable_rig: Rig, server: Server) -> None:
    durable_rig.app(APP)
    job = durable_rig.enqueue("held")
    pool = durable_rig.start("--shutdown-timeout", "1s", "--grace", "500ms", "--socket-timeout", "1s", n=2)
    durable_rig.until_started(job)
    freeze(server.pid)
    try:
        durable_rig.release()
        durable_rig.until(lambda: durable_rig.ledger.ends(job), "the handler has ended")
        assert pool.stop() == 1
    finally:
        os.kill(server.pid, signal.SIGCONT)
    durable_rig.until_clean()
    assert pool.lines("not_given_back")


@on_spool
def test_worker_that_receives_sigterm_finishes_its_job_and_is_replaced(rig: Rig) -> None:
    rig.app(APP)
    job = rig.enqueue("held")
    pool = rig.start(n=1)
    worker = rig.until_started(job)
    os.kill(worker, signal.SIGTERM)
    rig.release()
    rig.until_counts(done=1, active=0)
    rig.until(lambda: not is_running(worker), "the worker has exited")
    other = rig.enqueue("short")
    assert rig.until_started(other) != worker
    stats = rig.until_counts(done=2)
    assert (stats.totals["crashed"], stats.totals["released"]) == (0, 0)
    assert pool.stop() == 0


@on_spool
def test_sigterm_to_every_process_is_a_graceful_stop(rig: Rig) -> None:
    rig.app(APP)
    jobs = rig.enqueue_many("held", [()] * 4)
    pool = rig.start(n=2)
    for job in jobs[:2]:
        rig.until_started(job)
    for pid in (*pool.workers(), pool.pid):
        os.kill(pid, signal.SIGTERM)
    rig.until(lambda: pool.lines("stopping"), "the pool is stopping")
    until_signals_are_handled(rig, pool)
    rig.release()
    assert pool.wait() == 0
    stats = rig.stats()
    assert (stats.totals["completed"], stats.counts["pending"], stats.counts["active"]) == (2, 2, 0)
    assert [rig.job(job).attempt for job in jobs[2:]] == [0, 0]
    rig.until_clean()
