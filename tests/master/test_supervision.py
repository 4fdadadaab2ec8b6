"""Tests that the master keeps its pool consistent through signals, broken apps and worker exits."""

import contextlib
import os
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from contextlib import suppress

import psutil
import pytest

from batchq.core.settings.config import Settings
from batchq.worker.recycle import Recycling
from tests.support.pools import on_redis, on_spool
from tests.support.rig import Rig
from tests.support.snippets import HELD
from tests.support.waiting import DEADLINE_S, let_pass

APP = """
@app.job
def work(seconds=0.0):
    note("S")
    time.sleep(seconds)
    note("E")


@app.job
def blocks_signals():
    note("S")
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    time.sleep(3600)
    note("E")
"""

#: The signals and the shutdown timeout. One signal waits for the timeout, but several do not.
STOPS = {
    "one": ([signal.SIGTERM], "900ms"),
    "a burst": ([signal.SIGTERM] * 200, "1h"),
}


@pytest.mark.slow_variants("^one")
@on_spool
@pytest.mark.parametrize("kind", STOPS)
def test_stop_starts_no_new_job_and_ends_after_the_timeout_or_a_second_signal(rig: Rig, kind: str) -> None:
    rig.app(APP + HELD)
    signals, timeout = STOPS[kind]
    short, long, blocks_signals = rig.enqueue("held"), rig.enqueue("work", 3600), rig.enqueue("blocks_signals")
    pool = rig.start("--shutdown-timeout", timeout, "--grace", "200ms", n=3)
    for job in (short, long, blocks_signals):
        rig.until_started(job)
    later = rig.enqueue_many("work", [()] * 10)
    for number in signals[:1]:
        pool.send(number)
    rig.until(lambda: pool.lines("stopping"), "the pool is stopping")
    pool.send(signal.SIGUSR1)
    # The shutdown timeout may already have ended the pool.
    rig.until(lambda: pool.lines("scoreboard") or pool.process.poll() is not None, "the workers have been signalled")
    rig.release()
    for number in signals[1:]:
        pool.send(number)
    assert pool.wait() == 0
    rig.until_clean()
    assert {entry.job for entry in rig.ledger.starts()} == {short, long, blocks_signals}
    stats = rig.stats()
    assert stats.counts["active"] == 0
    assert stats.counts["pending"] == len(later) + 3 - stats.totals["completed"]
    assert {rig.job(job).attempt for job in (long, blocks_signals)} == {0}


@pytest.mark.slow_variants("SIGUSR1")
@on_spool
@pytest.mark.parametrize("number", [signal.SIGHUP, signal.SIGUSR1], ids=lambda n: n.name)
def test_signal_during_startup_leaves_a_complete_pool_or_no_process(rig: Rig, number: signal.Signals) -> None:
    rig.app(APP)
    survived = 0
    for delay_ms in (0, 200, 400, None):
        pool = rig.start(n=2, ready=False)
        if delay_ms is None:
            rig.until(lambda pool=pool: pool.lines("started"), "the pool has started")  # type: ignore[misc]
        else:
            let_pass(delay_ms / 1000)
        pool.send(number)
        rig.until(
            lambda pool=pool: pool.process.poll() is not None or len(pool.registered("default")) == 2,  # type: ignore[misc]
            "the pool has exited or has all its workers",
        )
        if pool.process.poll() is None:
            survived += 1
            rig.until_started(rig.enqueue("work"))
            pool.send(signal.SIGQUIT)
        assert pool.wait() in (0, -number)
        assert "Traceback" not in pool.log()
        rig.until_clean()
    assert survived


@on_spool
def test_master_survives_crashes_and_reloads_while_its_log_is_blocked(rig: Rig) -> None:
    rig.app(APP)
    read, write = os.pipe()
    command = [sys.executable, "-m", "batchq", "start", "app:app", "-n", "4", "--log-level", "debug"]
    process = subprocess.Popen(command, cwd=rig.folder, env=rig.env(), stdout=write, stderr=write)
    os.close(write)
    output = b""
    try:
        master = psutil.Process(process.pid)
        survivor = rig.until_started(rig.enqueue("work"))
        os.set_blocking(read, False)
        for turn in range(15):
            # A pool gives up if all its workers die while they start, so only registered ones are killed.
            leases = " ".join(rig.store.leases("default").ends)
            with_pid = [
                child.pid for child in master.children() if child.pid != survivor and f".{child.pid}." in leases
            ]
            for pid in with_pid[:1]:
                with contextlib.suppress(ProcessLookupError):  # It was killed earlier and has exited.
                    os.kill(pid, signal.SIGKILL)
            process.send_signal(signal.SIGUSR1 if turn % 5 else signal.SIGHUP)
            with suppress(BlockingIOError):
                output += os.read(read, 1000)
            time.sleep(0.05)
        assert process.poll() is None
        os.set_blocking(read, True)
        reader = threading.Thread(target=lambda: [None for _ in iter(lambda: os.read(read, 65536), b"")], daemon=True)
        reader.start()
        rig.until(lambda: len(rig.store.leases("default").ends) >= 4, "all workers are replaced")
        rig.until_started(rig.enqueue("work"))
        assert b"reentrant" not in output
    finally:
        process.terminate()
        process.wait(DEADLINE_S)
        os.close(read)


IMPORTS = {
    "a missing module": ("import no_such_module", 3, "no_such_module"),
    "a syntax error": ("def broken(:", 3, "SyntaxError"),
    "sys.exit": ("sys.exit(7)", 3, "exit"),
    "an exception": ("raise RuntimeError('no database')", 3, "no database"),
    "os._exit": ("os._exit(1)", 1, ""),
    "a crash": ("import ctypes; ctypes.string_at(0)", -signal.SIGSEGV, ""),
    "ten megabytes of output": ("print('x' * (10 << 20))\nraise RuntimeError('after all that')", 3, "after all that"),
}


@pytest.mark.slow_variants("syntax|missing|sys.exit|os._exit|ten megabytes")
@on_spool
@pytest.mark.parametrize("kind", IMPORTS)
def test_app_that_cannot_be_imported_is_reported_once_before_any_fork(rig: Rig, kind: str) -> None:
    source, code, message = IMPORTS[kind]
    job = rig.enqueue("work")
    rig.app(APP + "\n" + source + "\n")
    pool = rig.start(n=8, ready=False)
    assert pool.wait() == code
    assert pool.log()[-4000:].count(message) >= (message != "")
    assert not pool.lines("started")
    assert len(pool.log()[(10 << 20) if "megabytes" in kind else 0 :]) < 5000
    assert rig.job(job).attempts == 0


@on_spool
@pytest.mark.slow
def test_recycling_is_staggered_and_runs_each_job_once(rig: Rig) -> None:
    rig.app(APP + "\n\n@app.job(batch_claim=False)\ndef single():\n    note('S')\n")
    ids = rig.enqueue_many("single", [()] * 300)
    pool = rig.start("--max-jobs", "40", n=3, ready=False)
    rig.until(lambda: len(pool.workers()) == 3, "all workers have started")
    rig.until_counts(done=len(ids), within=90)
    assert len(pool.lines("recycled")) >= 6
    # Each worker picks a random limit between 75% and 100% of the setting.
    drawn = [Recycling(Settings(max_jobs=1000)) for _ in range(200)]
    due = [next(n for n in range(1, 1001) if one.due(n)) for one in drawn]
    assert 750 <= min(due) < 800
    assert 950 < max(due) <= 1000
    assert Counter(entry.job for entry in rig.ledger.starts()) == Counter(ids)
    assert pool.stop() == 0


@on_redis
def test_jobs_keep_running_after_workers_are_killed_crash_or_hang(rig: Rig) -> None:
    rig.app(APP + HELD)
    pool = rig.start("--lease", "600ms")
    for number in (signal.SIGKILL, signal.SIGSEGV, signal.SIGSTOP):
        held = rig.enqueue("held", number.name)
        os.kill(rig.until_started(held), number)
        if number == signal.SIGSTOP:
            pool.send(signal.SIGTTIN)
        rig.until_started(held, times=2)
        rig.release(number.name)
        rig.until_started(rig.enqueue("work", delay_ms=50))
    rig.until_counts(done=6)
    pool.stop(signal.SIGKILL)
    rig.until_clean()
