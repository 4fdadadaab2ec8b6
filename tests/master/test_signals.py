"""Tests for the signals that quiet, resume and inspect a pool, and for random sequences of signals."""

import os
import random
import signal
import time
from collections import Counter

import pytest

from batchq.core.formats.states import State
from batchq.master.control import ask
from tests.support.pools import on_redis, on_spool
from tests.support.rig import Rig, freeze
from tests.support.snippets import FAST_STATUS, HELD, override
from tests.support.waiting import let_pass

APP = """
import hashlib, re, threading


@app.job
def short():
    note("S")
    note("E")


@app.job
def work():
    note("S")
    time.sleep(0.004)
    note("E")


@app.job
def listening(seconds):
    signal.signal(signal.SIGUSR2, lambda *_: note("heard"))
    note("S")
    time.sleep(seconds)


@app.job
def stuck_in_c():
    note("S")
    re.match("(a+)+$", "a" * 60 + "b")  # It holds the interpreter, for ages.


@app.job
def stuck_in_a_lock():
    note("S")
    lock = threading.Lock()
    lock.acquire()
    lock.acquire()
"""


def test_quiet_pool_finishes_running_jobs_and_claims_none_until_resumed(rig: Rig) -> None:
    rig.app(APP + HELD + FAST_STATUS)
    warm = rig.enqueue_many("short", [()] * 30)
    pool = rig.start("--pid-file", str(rig.folder / "pool.pid"), n=2)
    rig.until_counts(done=30)
    jobs = rig.enqueue_many("held", [()] * 2)
    for job in jobs:
        rig.until_started(job)
    behind = rig.enqueue_many("short", [()] * 6)
    pool.send(signal.SIGTSTP)
    rig.until(lambda: pool.lines("quiet"), "the pool is quiet")
    rig.release()
    rig.until_counts(done=32, pending=6, active=0)
    rig.until(lambda: worker_states(rig) == {"quiet"}, "every worker says that it is quiet")
    rig.until(lambda: [master["state"] for master in rig.store.masters()] == ["quiet"], "the store knows it too")
    late = rig.enqueue_many("short", [()] * 4)
    pool.send(signal.SIGTTIN)
    rig.until(lambda: len(pool.workers()) == 3, "a third worker")
    rig.until(lambda: len(pool.registered("default")) == 3, "it is registered")
    for _ in range(20):
        assert rig.stats().counts["pending"] == 10
        time.sleep(0.02)
    pool.send(signal.SIGCONT)
    rig.until_counts(done=42)
    rig.until(lambda: worker_states(rig) == {"idle"}, "every worker says that it is idle")
    assert all(len(rig.ledger.starts(job)) == 1 for job in (*warm, *jobs, *behind, *late))
    assert {entry.attempt for entry in rig.ledger.starts()} == {1}
    assert pool.stop() == 0


def worker_states(rig: Rig) -> set[str]:
    """Return the workers' states, as reported by the control socket."""
    return {worker["state"] for worker in ask(str(rig.folder / "pool.pid.sock"), {"do": "workers"})["workers"]}


@on_spool
def test_quiet_pool_stops_gracefully(rig: Rig) -> None:
    rig.app(APP + HELD)
    job = rig.enqueue("held")
    pool = rig.start(n=2)
    rig.until_started(job)
    pool.send(signal.SIGTSTP)
    rig.until(lambda: pool.lines("quiet"), "the pool is quiet")
    pool.send(signal.SIGTERM)
    rig.until(lambda: pool.lines("stopping"), "the pool is stopping")
    rig.release()
    assert pool.wait() == 0
    assert rig.stats().totals["completed"] == 1


@pytest.mark.slow_variants("stuck_in_a_lock")
@pytest.mark.parametrize("handler", ["stuck_in_c", "stuck_in_a_lock"])
def test_sigusr1_logs_the_stacks_of_idle_and_stuck_workers(redis_rig: Rig, handler: str) -> None:
    redis_rig.app(APP)
    job = redis_rig.enqueue(handler)
    pool = redis_rig.start(n=2)
    worker = redis_rig.until_started(job)
    source = (redis_rig.folder / "app.py").read_text().splitlines()
    place = next(n for n, line in enumerate(source, 1) if line.startswith(f"def {handler}"))

    def dumps(call: str) -> list[str]:
        """Request another dump, because a worker's stack changes between calls."""
        dumped = len(pool.lines("scoreboard"))
        pool.send(signal.SIGUSR1)
        redis_rig.until(lambda: len(pool.lines("scoreboard")) > dumped, "the scoreboard is there")
        let_pass(0.15)
        return [line for line in pool.lines("stack") if f"{call} /" in line]

    redis_rig.until(lambda: dumps("_wait"), "the idle one's stack")
    # An earlier sample can show the handler on its way to the line that blocks.
    blocks = f"app.py:{place + (2 if handler == 'stuck_in_c' else 4)} "
    redis_rig.until(lambda: any(blocks in line for line in dumps(handler)), "the stuck one's stack")
    stuck = [line for line in pool.lines("stack") if f"{handler} /" in line]
    assert all(f"pid={worker} " in line and f"job={job} " in line for line in stuck)
    assert any(f"pid={worker} " in line and "state=busy" in line for line in pool.lines("worker"))
    assert len(pool.workers()) == 2
    other = redis_rig.enqueue("short")
    redis_rig.until_started(other)
    assert pool.stop(signal.SIGQUIT) == 0
    assert redis_rig.job(job).state is State.PENDING


def test_responsive_worker_dumps_its_stack_without_a_signal(redis_rig: Rig) -> None:
    """Reading stacks from a signal handler while they change can crash the worker with SIGSEGV."""
    redis_rig.app(APP + override("batchq.master.tasks.stacks", STUCK_S=3600))
    job = redis_rig.enqueue("listening", 3600)
    pool = redis_rig.start(n=1)
    redis_rig.until_started(job)
    for asked in range(1, 4):
        pool.send(signal.SIGUSR1)

        def is_logged(times: int = asked) -> bool:
            return sum("listening /" in line for line in pool.lines("stack")) == times

        redis_rig.until(is_logged, "the stack is logged")
    assert not redis_rig.ledger.entries("heard")
    assert pool.stop(signal.SIGQUIT) == 0


PAUSES_IN_DUMP = """
import faulthandler

dump = faulthandler.dump_traceback


def dump_with_pause(file, all_threads):
    os.write(file, b"\\n")
    time.sleep(0.3)
    dump(file=file, all_threads=all_threads)


faulthandler.dump_traceback = dump_with_pause
"""


def test_stacks_are_complete_if_the_worker_pauses_while_writing_them(redis_rig: Rig) -> None:
    redis_rig.app(APP + PAUSES_IN_DUMP + override("batchq.master.tasks.stacks", STUCK_S=3600))
    job = redis_rig.enqueue("listening", 3600)
    pool = redis_rig.start(n=1)
    redis_rig.until_started(job)
    pool.send(signal.SIGUSR1)
    redis_rig.until(lambda: any("listening /" in line for line in pool.lines("stack")), "the stack is logged")


def test_stopped_worker_is_logged_without_a_stack(redis_rig: Rig) -> None:
    redis_rig.app(APP)
    pool = redis_rig.start(n=2)
    first, second = pool.workers()
    freeze(first)
    pool.send(signal.SIGUSR1)
    redis_rig.until(lambda: pool.lines("no_stack") and pool.lines("stack"), "both workers are reported")
    assert f"pid={first} " in pool.lines("no_stack")[0]
    assert "stopped" in pool.lines("no_stack")[0]
    assert all(f"pid={second} " in line for line in pool.lines("stack"))
    os.kill(first, signal.SIGCONT)
    assert pool.stop() == 0


NON_STOPPING_SIGNALS = (
    signal.SIGHUP,
    signal.SIGTTIN,
    signal.SIGTTOU,
    signal.SIGTSTP,
    signal.SIGCONT,
    signal.SIGUSR1,
    signal.SIGUSR2,
    signal.SIGWINCH,
    signal.SIGCHLD,
)


@on_redis
@pytest.mark.parametrize("number", [40, pytest.param(2000, marks=pytest.mark.slow)], ids=["short", "full"])
def test_signals_in_any_order_and_number_disturb_no_job(rig: Rig, number: int) -> None:
    seed = int(os.environ.get("CHAOS_SEED") or random.SystemRandom().randrange(2**31))
    print(f"CHAOS_SEED={seed}")
    rng = random.Random(seed)
    rig.app(APP)
    pool = rig.start("--pid-file", str(rig.folder / "pool.pid"), n=3)
    ids: list[str] = []
    sent = []
    while len(sent) < number:
        if rig.stats().counts["pending"] < 100:
            ids += rig.enqueue_many("work", [()] * 100)
        for _ in range(rng.choice((1, 1, 2, 8))):
            sent.append(rng.choice(NON_STOPPING_SIGNALS))
            pool.send(sent[-1])
        time.sleep(rng.choice((0.0, 0.001, 0.05, 0.2)))
        assert pool.process.poll() is None, f"{sent}\n{rig.logs()}"
    pool.send(signal.SIGCONT)
    stats = rig.until_counts(done=len(ids), active=0)
    assert not any(stats.totals[name] for name in ("lost", "crashed", "fenced", "dead", "retried")), stats
    entries = rig.ledger.entries()
    begun = Counter(entry.job for entry in entries if entry.kind == "S")
    assert not [entry for entry in entries if begun[entry.job] != 1], rig.logs()
    assert sorted(begun) == sorted(ids)
    assert not pool.lines("worker_died")
    assert {entry.attempt for entry in entries} == {1}
    rig.until(lambda: pool.process.poll() is None and pool.workers(), "there are workers")
    assert pool.stop() == 0
    rig.until_clean()
    assert not rig.store.leases("default").ends
    assert not list(rig.folder.glob("pool.pid*"))


@pytest.mark.slow_variants("SIGINT|SIGQUIT")
@on_spool
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGQUIT], ids=lambda n: n.name)
def test_stop_signal_during_startup_leaves_nothing_behind(rig: Rig, number: signal.Signals) -> None:
    rig.app(APP + "open('importing', 'w').close()\nhold()\n")
    pid_file = rig.folder / "pool.pid"
    for sign in (rig.folder / "importing", pid_file):
        pool = rig.start("--pid-file", str(pid_file), n=2, ready=False)
        rig.until(sign.exists, f"{sign.name} exists")
        pool.send(number)
        rig.release()
        assert pool.wait() in (0, 1, 130, -number), pool.log()
        rig.until_clean()
        assert not list(rig.folder.glob("pool.pid*")), sign
        assert not rig.store.leases("default").ends
