"""Producers, workers and masters on one spool are killed at random."""

import os
import random
import signal
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from batchq.core.formats.states import ResultCode, State
from batchq.core.util.clock import SYSTEM
from batchq.job import Claim, Completed, IdempotencyKey, Lost, NewJob, Outcome, Released, Retried, pack_error, pack_row
from batchq.spool import SpoolStore, drop
from tests.support.spools import check_counters, fork, ingest
from tests.support.waiting import DEADLINE_S, until

QUEUE = "torture"
#: The names of the log files, which have one job id per line.
ACCEPTED, STARTED = "accepted", "started"


class IdLog:
    """Appends lines to a file. SIGKILL can end a write at a page boundary, so lines are padded to 64 bytes."""

    def __init__(self, path: Path) -> None:
        self._fd = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)

    def lines(self, lines: list[str]) -> None:
        os.write(self._fd, "".join(f"{line:63}\n" for line in lines).encode())


def producer(folder: Path, name: str) -> None:
    """Enqueue with idempotency keys, repeat every third call, and write every fifth batch to the inbox."""
    store = SpoolStore(folder / "s")
    id_log = IdLog(folder / ACCEPTED)
    rng = random.Random(name)
    for n in range(10**9):
        names = [f"{name}-{n}-{m}" for m in range(rng.choice((1, 3, 40)))]
        delay = rng.choice((0, 0, 0, 20))
        jobs = [NewJob(x, pack_row("t", [x]), priority=rng.choice((0, 0, 5)), delay_ms=delay) for x in names]
        if n % 5 == 0:
            drop(folder / "s", [(QUEUE, job) for job in jobs])
        else:
            codes = store.enqueue(QUEUE, jobs, IdempotencyKey(name, n)).codes
            assert set(codes) == {ResultCode.OK}, codes
            if n % 3 == 0:
                assert set(store.enqueue(QUEUE, jobs, IdempotencyKey(name, n)).codes) == {ResultCode.AGAIN}
        id_log.lines(names)
        time.sleep(rng.random() * 0.002)


def worker(folder: Path, name: str) -> None:
    """Claim and acknowledge in one transaction. Some attempts fail and some claims are released."""
    store = SpoolStore(folder / "s")
    id_log = IdLog(folder / STARTED)
    rng = random.Random(name)
    size = rng.choice((1, 8, 64))
    store.register(QUEUE, name, 60_000)
    outcomes: list[Outcome] = []
    while True:
        reply = store.exchange(QUEUE, name, outcomes, size, 0)
        assert set(reply.codes) <= {ResultCode.OK}, reply.codes
        assert reply.claimed.code is ResultCode.OK, reply
        outcomes = [_outcome(claim, rng) for claim in reply.claimed.claims]
        id_log.lines([out.claim.id for out in outcomes if isinstance(out, Completed)])
        if not outcomes:
            time.sleep(0.002)


def _outcome(claim: Claim, rng: random.Random) -> Outcome:
    roll = rng.random()
    if roll < 0.05:
        return Retried(claim, 10, 10**6, pack_error("E", "boom", attempt=claim.attempt, at_ms=1))
    return Released(claim) if roll < 0.08 else Completed(claim)


def master(folder: Path, name: str) -> None:
    """Ingest the inbox, promote due jobs and publish a status, as a master does."""
    store = SpoolStore(folder / "s")
    while True:
        ingest(store)
        store.promote(QUEUE)
        store.publish(name, {"name": name}, 1000)
        time.sleep(0.002)


def reap(store: SpoolStore, name: str, rng: random.Random) -> None:
    """Recover a dead worker's claims: the first may have started, and the others are released."""
    sealed = store.seal(QUEUE, name)
    if sealed.code is ResultCode.UNKNOWN:
        return
    if sealed.claims and rng.random() < 0.5:
        first, *rest = sealed.claims
        store.acknowledge(QUEUE, name, [Released(claim) for claim in rest])
        store.acknowledge(QUEUE, name, [Lost(first, 10, 10**6, b"")])
        assert store.reap(QUEUE, name) == 0
    else:
        store.acknowledge(QUEUE, name, [Released(claim) for claim in sealed.claims])
        assert store.reap(QUEUE, name) == 0


def run_with_kills(folder: Path, kills: int, seed: int) -> None:
    """Start all processes, then repeatedly kill and replace a random one."""
    rng = random.Random(seed)
    kinds: list[Callable[[Path, str], None]] = [producer, producer, worker, worker, worker, master]
    running: dict[int, tuple[Callable[[Path, str], None], str]] = {}
    started = 0
    store = SpoolStore(folder / "s")

    def start(kind: Callable[[Path, str], None]) -> None:
        nonlocal started
        started += 1
        name = f"{kind.__name__}-{seed}-{started}"
        running[fork(lambda: kind(folder, name))] = (kind, name)

    for kind in kinds:
        start(kind)
    try:
        for _ in range(kills):
            time.sleep(rng.random() * 0.06)
            pid = rng.choice(list(running))
            os.kill(pid, signal.SIGKILL)
            status = os.waitpid(pid, 0)[1]
            kind, name = running.pop(pid)
            # A process that exited by itself has hit an error.
            assert os.WIFSIGNALED(status), (name, os.waitstatus_to_exitcode(status))
            if kind is worker:
                reap(store, name, rng)
            start(kind)
        accepted = folder / ACCEPTED
        until(lambda: accepted.exists() and len(accepted.read_text().split()) > 100, "enough jobs are accepted")
    finally:
        for pid in running:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
    for kind, name in running.values():
        if kind is worker:
            reap(store, name, rng)
    store.close()


def finish(folder: Path) -> None:
    """Complete the remaining jobs."""
    store = SpoolStore(folder / "s")
    id_log = IdLog(folder / STARTED)
    store.register(QUEUE, "last", 60_000)
    while ingest(store).files:
        pass
    deadline = SYSTEM.monotonic() + DEADLINE_S
    while True:
        assert SYSTEM.monotonic() < deadline, "the delayed jobs do not become ready"
        store.promote(QUEUE)
        claims = store.claim(QUEUE, "last", 480, 0).claims
        id_log.lines([claim.id for claim in claims])
        store.acknowledge(QUEUE, "last", [Completed(claim) for claim in claims])
        if claims:
            deadline = SYSTEM.monotonic() + DEADLINE_S
        elif not store.jobs(QUEUE, State.DELAYED, limit=1).jobs:
            break
    store.close()


@pytest.mark.slow_variants("50")
@pytest.mark.parametrize("kills", [15, 50, pytest.param(1000, marks=pytest.mark.chaos)])
@pytest.mark.process
def test_killed_processes_lose_nothing_and_finish_nothing_twice(tmp_path: Path, kills: int) -> None:
    SpoolStore(tmp_path / "s").close()
    run_with_kills(tmp_path, kills, seed=random.randrange(10**6))
    finish(tmp_path)
    check_counters(tmp_path / "s")
    store = SpoolStore(tmp_path / "s")
    stats = store.stats(QUEUE)
    assert stats.counts == dict.fromkeys(stats.counts, 0)
    accepted = (tmp_path / ACCEPTED).read_text().split()
    started = (tmp_path / STARTED).read_text().split()
    assert len(accepted) == len(set(accepted))
    assert set(accepted) <= set(started), "accepted and lost"
    # A killed producer may not have logged its jobs, and a killed worker's jobs run again. No job completes twice.
    assert stats.totals["completed"] == stats.totals["enqueued"] == len(set(started))
    assert stats.totals["fenced"] == 0
    assert store.leases(QUEUE).ends.keys() == {"last"}
    store.close()
    print(f"{kills} kills, {len(started)} runs of {stats.totals['enqueued']} jobs, {stats.totals['lost']} lost claims")
