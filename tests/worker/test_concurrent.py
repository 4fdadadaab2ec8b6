"""Workers that run many jobs at once, in the event loop and on threads."""

import os
import signal
import subprocess
import sys

import pytest

from batchq.core.formats.states import State
from batchq.job import Released
from tests.support.pools import on_redis, on_spool
from tests.support.rig import Rig, freeze, is_running
from tests.support.snippets import NO_POLLING, NO_POLLING_FLAGS
from tests.support.waiting import DEADLINE_S

APP = """
import asyncio, threading


@app.job
async def sleeps(seconds=0.1):
    note("S")
    await asyncio.sleep(seconds)
    note("E")


@app.job
async def waits():
    note("S")
    while not os.path.exists("release"):
        await asyncio.sleep(0.02)
    note("E")


@app.job(max_attempts=1, timeout=0.3)
async def overruns(swallow=False):
    note("S")
    try:
        await asyncio.sleep(600)
    except asyncio.CancelledError:
        if not swallow:
            raise
    while True:
        await asyncio.sleep(0.1)


@app.job(threads=True)
def on_thread():
    note("S")
    hold()
    note("E")


@app.job(max_attempts=1, timeout=0.3, threads=True)
def stuck():
    note("S")
    time.sleep(600)


@app.job(max_attempts=1)
async def exits():
    note("S")
    sys.exit(3)


@app.job(max_attempts=1)
async def lets_a_task_exit():
    async def leave():
        sys.exit(3)
    task = asyncio.create_task(leave())
    await asyncio.sleep(0.05)


@app.job
async def dies():
    note("S")
    while not os.path.exists("go"):
        await asyncio.sleep(0.01)
    os.unlink("go")
    os._exit(3)
"""


def most_at_once(rig: Rig) -> int:
    """Return the largest number of handlers that ran at the same time."""
    steps = sorted([(s.at_ns, 1) for s in rig.ledger.starts()] + [(e.at_ns, -1) for e in rig.ledger.ends()])
    now = most = 0
    for _, step in steps:
        now += step
        most = max(most, now)
    return most


@pytest.mark.smoke
def test_worker_fills_but_never_exceeds_its_concurrency(rig: Rig) -> None:
    rig.app(APP)
    for name in ("waits", "on_thread") * 4:
        rig.enqueue_many(name, [()] * 15)
    rig.start("-c", "30")
    rig.until(lambda: len(rig.ledger.starts()) >= 30, "every slot is in use")
    rig.release()
    rig.until_counts(done=120)
    assert sorted({entry.attempt for entry in rig.ledger.ends()}) == [1]
    assert len({entry.job for entry in rig.ledger.ends()}) == 120
    assert most_at_once(rig) == 30


@on_spool
def test_short_jobs_use_a_free_slot_while_long_jobs_run(rig: Rig) -> None:
    rig.app(APP + NO_POLLING)
    long = rig.enqueue_many("sleeps", [(600,)] * 3)
    pool = rig.start("-c", "4", "--shutdown-timeout", "0.2s", *NO_POLLING_FLAGS)
    for job in long:
        rig.until_started(job)
    short = rig.enqueue_many("sleeps", [(0.01,)] * 20)
    rig.until_counts(done=20, active=3)
    assert {entry.job for entry in rig.ledger.ends()} == set(short)
    assert pool.stop() == 0
    stats = rig.stats()
    assert (stats.counts["pending"], stats.totals["released"], stats.counts["active"]) == (3, 3, 0)
    assert {rig.job(job).attempt for job in long} == {0}


@on_spool
def test_timeout_cancels_only_its_own_coroutine(rig: Rig) -> None:
    rig.app(APP)
    late = rig.enqueue("overruns")
    others = rig.enqueue_many("waits", [()] * 5)
    pool = rig.start("-c", "10", "--grace", "25s")
    rig.until_counts(dead=1, active=5)
    rig.release()
    rig.until_counts(done=5, dead=1)
    assert (rig.job(late).reason, rig.job(late).errors[0]["kind"]) == ("timed_out", "JobTimeout")
    assert {entry.attempt for entry in rig.ledger.ends()} == {1}
    assert len({entry.pid for entry in rig.ledger.entries()}) == 1
    assert {entry.job for entry in rig.ledger.ends()} == set(others)
    assert pool.lines("timed_out")


@on_spool
def test_job_that_ignores_its_timeout_kills_the_worker_and_is_charged_alone(rig: Rig) -> None:
    rig.app(APP)
    rig.start("-c", "10", "--grace", "0.3s")
    other = rig.enqueue("on_thread")
    rig.until_started(other)
    for starts, (name, args) in enumerate((("overruns", (True,)), ("stuck", ())), 2):
        job = rig.enqueue(name, *args)
        rig.until(lambda job=job: rig.job(job).state is State.DEAD, "the job is dead")
        assert rig.job(job).reason == "timed_out"
        rig.until_started(other, starts)
        assert [entry.attempt for entry in rig.ledger.starts(other)] == [1] * starts
        assert rig.job(other).crashes == rig.job(other).lost == 0


@on_redis
def test_crash_is_charged_only_if_a_single_job_was_running(rig: Rig) -> None:
    rig.app(APP)
    both = [rig.enqueue("dies"), rig.enqueue("sleeps", 600)]
    pool = rig.start("-c", "2", "--shutdown-timeout", "0s")
    for job in both:
        rig.until_started(job)
    (rig.folder / "go").touch()
    rig.until(lambda: sum(rig.job(job).lost for job in both) >= 2, "both are lost")
    assert {rig.job(job).crashes for job in both} == {0}
    pool.stop(signal.SIGQUIT)
    rig.store.cancel("default", both)
    rig.release("go")
    alone = rig.enqueue("dies")
    pool = rig.start("-c", "2")
    rig.until(lambda: rig.job(alone).crashes == 1, "the crash is counted")
    pool.stop(signal.SIGQUIT)


BLOCKING = """
import asyncio, functools

forever = threading.Event().wait


@app.job
async def in_library():
    forever()  # in_library


async def helper():
    forever()  # in_coroutine


@app.job
async def in_coroutine():
    await helper()


def plain_decorator(function):
    @functools.wraps(function)
    def wrapper():
        forever()  # in_decorator
        return function()
    return wrapper


@app.job
@plain_decorator
async def in_decorator():
    pass


def callback():
    forever()  # in_callback


@app.job
async def in_callback():
    asyncio.get_running_loop().call_soon(callback)
"""


@pytest.mark.slow_variants("decorator|callback")
@on_spool
@pytest.mark.parametrize("handler", ["in_library", "in_coroutine", "in_decorator", "in_callback"])
def test_blocking_call_is_named_in_the_log(rig: Rig, handler: str) -> None:
    """The log names the application's line, not the library function that waits."""
    rig.app(BLOCKING)
    source = (rig.folder / "app.py").read_text().splitlines()
    [number] = [number for number, text in enumerate(source, 1) if text.endswith(f"# {handler}")]
    job = rig.enqueue(handler)
    pool = rig.start("-c", "5")
    lines = rig.until(lambda: [one for one in pool.lines("loop_blocked") if f"app.py:{number} " in one], "it is logged")
    # A callback does not belong to a job.
    assert (f"job={job} token=1 handler={handler} " in lines[0]) == (handler != "in_callback")


@on_spool
def test_system_exit_in_a_coroutine_fails_the_attempt_and_not_the_worker(rig: Rig) -> None:
    rig.app(APP)
    job = rig.enqueue("exits")
    rig.enqueue("lets_a_task_exit")
    rig.enqueue_many("sleeps", [()] * 5)
    pool = rig.run_burst("-c", "5")
    assert (rig.job(job).state, rig.job(job).errors[0]["kind"]) == (State.DEAD, "SystemExit")
    assert not pool.lines("worker_died")
    assert rig.stats().totals["completed"] == 6


@on_spool
def test_cancel_interrupts_a_coroutine_but_not_a_thread(rig: Rig) -> None:
    rig.app(APP)
    job, thread = rig.enqueue("sleeps", 600), rig.enqueue("on_thread")
    rig.start("-c", "5")
    for one in (job, thread):
        rig.until_started(one)
    rig.store.cancel("default", [job, thread])
    rig.until(lambda: rig.store.get("default", job) is None, "the coroutine is cancelled")
    rig.release()
    rig.until_counts(cancelled=1, done=1, active=0)


@on_spool
def test_interrupt_for_a_dead_worker_does_not_reach_its_replacement(rig: Rig) -> None:
    """The replacement uses the same scoreboard slot and the same run numbers."""
    rig.app(APP)
    pool = rig.start("-c", "2", "--shutdown-timeout", "0s")

    def cancel(job: str, of: int) -> None:
        rig.until_started(job)
        rig.store.cancel("default", [job])
        rig.until(lambda: rig.stats().totals["cancelled"] == of, f"{job} is cancelled")

    cancel(rig.enqueue("sleeps", 600), 1)
    [worker] = pool.workers()
    os.kill(worker, signal.SIGKILL)
    rig.until(lambda: pool.workers() not in ([], [worker]), "the worker is replaced")
    job = rig.enqueue("sleeps", 600)
    rig.until_started(job)
    # The worker checks for interrupt requests when it receives a signal.
    cancel(rig.enqueue("sleeps", 600), 2)
    assert (rig.job(job).state, rig.job(job).errors) == (State.ACTIVE, ())
    assert rig.stats().counts["active"] == 1
    assert pool.stop() == 0


def test_sealed_worker_is_fenced_and_continues_under_a_new_id(rig: Rig) -> None:
    rig.app(APP)
    old = rig.enqueue("waits")
    pool = rig.start("-c", "5")
    rig.until_started(old)
    [worker] = [name for name, end in rig.store.leases("default").ends.items() if end]
    sealed = rig.store.seal("default", worker)
    rig.store.acknowledge("default", worker, [Released(claim) for claim in sealed.claims])
    rig.release()
    rig.enqueue_many("sleeps", [(0.01,)] * 5)
    rig.until_counts(done=6, active=0, fenced=1)
    assert pool.lines("sealed")
    assert len(rig.ledger.ends(old)) == 2


@on_redis
def test_idle_worker_keeps_its_id_after_sigstop_and_sigcont(rig: Rig) -> None:
    rig.app(APP)
    pool = rig.start("-c", "4", "--threads")
    before = set(rig.store.leases("default").ends)
    [worker] = pool.workers()
    freeze(worker)
    pool.send(signal.SIGUSR1)
    rig.until(lambda: pool.lines("scoreboard"), "the master has logged its scoreboard")
    os.kill(worker, signal.SIGCONT)
    job = rig.enqueue("sleeps", 0)
    rig.until_counts(done=1)
    assert set(rig.store.leases("default").ends) == before
    assert len(rig.ledger.starts(job)) == 1


@on_spool
def test_restart_after_a_killed_master_counts_only_started_jobs_as_lost(rig: Rig) -> None:
    rig.app(APP)
    jobs = rig.enqueue_many("sleeps", [(600,)] * 4)
    args = ("-c", "3", "--pid-file", str(rig.folder / "pid"), "--lease", "1h")
    pool = rig.start(*args)
    rig.until(lambda: len(rig.ledger.starts()) == 3, "three jobs have started")
    workers = pool.workers()
    os.kill(pool.pid, signal.SIGKILL)
    pool.wait()
    rig.until(lambda: not any(is_running(pid) for pid in workers), "the workers end with it")
    again = rig.start(*args)
    rig.until(lambda: again.lines("reaped_lost"), "the rest is reaped")
    assert sorted(rig.job(job).lost for job in jobs) == [0, 1, 1, 1]
    again.stop(signal.SIGQUIT)


@on_spool
def test_reload_lets_running_jobs_finish(rig: Rig) -> None:
    rig.app(APP)
    jobs = rig.enqueue_many("waits", [()] * 3)
    pool = rig.start("-c", "5")
    for job in jobs:
        rig.until_started(job)
    pool.send(signal.SIGHUP)
    rig.until(lambda: pool.lines("reloaded"), "the reload is over")
    rig.release()
    rig.until_counts(done=3)
    assert len({entry.pid for entry in rig.ledger.ends()}) == 1
    assert {entry.attempt for entry in rig.ledger.ends()} == {1}
    after = rig.enqueue("sleeps")
    rig.until(lambda: rig.ledger.ends(after), "the new worker runs a job")


def test_coroutines_keep_running_during_an_outage(redis_rig: Rig, servers) -> None:
    rig = redis_rig
    rig.app(APP)
    job = rig.enqueue("waits")
    rig.start("-c", "5")
    rig.until_started(job)
    server = servers.get(rig.kind).pid
    freeze(server)
    try:
        rig.release()
        rig.until(lambda: rig.ledger.ends(job), "the handler ends meanwhile")
    finally:
        os.kill(server, signal.SIGCONT)
    rig.until_counts(done=1)


@on_spool
def test_sync_handler_in_a_concurrent_pool_requires_threads(rig: Rig) -> None:
    rig.app("@app.job\ndef plain():\n    note('S')\n")
    command = [sys.executable, "-m", "batchq", "start", "-c", "4", "app:app"]
    done = subprocess.run(command, cwd=rig.folder, env=rig.env(), capture_output=True, text=True, timeout=DEADLINE_S)
    assert done.returncode == 2, done.stderr
    assert "plain" in done.stderr
    assert "threads=True" in done.stderr
    rig.enqueue("plain")
    rig.run_burst("-c", "4", "--threads")
    assert rig.stats().totals["completed"] == 1


HOOKS = """
import asyncio

loops = []


@app.on_worker_start
async def begin():
    loops.append(asyncio.get_running_loop())


@app.on_worker_stop
async def end():
    open("ended", "w").write(str(asyncio.get_running_loop() is loops[0]))


@app.job
async def runs():
    assert asyncio.get_running_loop() is loops[0]
    note("E")
"""


@on_spool
def test_async_hooks_run_in_the_same_loop_as_the_handlers(rig: Rig) -> None:
    rig.app(HOOKS)
    for args in ((), ("-c", "5")):
        jobs = rig.enqueue_many("runs", [()] * 3)
        rig.run_burst(*args)
        assert {entry.job for entry in rig.ledger.ends()} >= set(jobs)
        assert (rig.folder / "ended").read_text() == "True"
        (rig.folder / "ended").unlink()
    assert len(rig.ledger.ends()) == 6


def test_notification_during_a_claim_is_not_lost(rig: Rig) -> None:
    """Each job is enqueued while the worker acknowledges the previous one."""
    rig.app(APP + NO_POLLING)
    rig.start("-c", "5", *NO_POLLING_FLAGS)
    for _ in range(60):
        rig.until_started(rig.enqueue("sleeps", 0.0))
    rig.until_counts(done=60)


def test_worker_keeps_its_connections_when_its_slots_fill(redis_rig):
    redis_rig.app(
        """
from batchq.stores.redis.transport.connector import Connector

_open = Connector.open
Connector.open = lambda *args: (open("connections", "a").write(f"{os.getpid()}\\n"), _open(*args))[1]


@app.job(threads=True)
def held(name):
    note("S")
    hold(name)
"""
    )
    redis_rig.start("-c", "2")
    for burst in range(5):
        [pid] = {redis_rig.until_started(job) for job in redis_rig.enqueue_many("held", [(f"go{burst}",)] * 2)}
        redis_rig.release(f"go{burst}")
        redis_rig.until_counts(done=2 * burst + 2)
    assert 0 < (redis_rig.folder / "connections").read_text().split().count(str(pid)) <= 2
