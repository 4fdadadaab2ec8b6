"""Workers call on_dead once for each dead job, and again only if the call was killed."""

import os
import signal

import pytest

from batchq.core.formats.states import State
from batchq.worker.dead_calls import MAX_HOOK_TRIES
from tests.support.pools import on_redis, on_spool
from tests.support.rig import Rig

APP = """
def record(line):
    os.write(_ledger, f"{line} 0 0 {os.getpid()} 0\\n".encode())


@app.on_dead
def on_dead(job):
    if job.job == "crashes_hook":
        record(f"C {job.id}")
        os._exit(9)
    if os.path.exists("hold"):
        record(f"H {job.id}")
        while os.path.exists("hold"):
            time.sleep(0.01)
    record(f"D{job.reason} {job.id}")


@app.job(max_attempts=1)
def fails():
    raise ValueError("always")


@app.job(max_attempts=1)
def crashes_hook():
    raise ValueError("always")


@app.job(max_attempts=1)
def poison():
    note("S")
    os.kill(os.getpid(), signal.SIGKILL)


@app.job(max_attempts=1)
def slow():
    note("S")
    time.sleep(3600)


@app.job(max_attempts=1, timeout=0.3)
def ignores_timeout():
    note("S")
    while True:
        try:
            time.sleep(3600)
        except BaseException:
            pass


@app.job
def busy():
    note("S")
    while not os.path.exists("proceed"):
        time.sleep(0.01)
    note("E")
"""


@on_spool
def test_worker_calls_the_hook_once_after_a_crash_or_a_hard_timeout(rig: Rig) -> None:
    rig.app(APP)
    jobs = [rig.enqueue("poison") for _ in range(5)]
    late = rig.enqueue("ignores_timeout")
    pool = rig.run_burst("--grace", "200ms", n=2)
    reported = {entry.job: entry for entry in rig.ledger.entries() if entry.kind.startswith("D")}
    assert sorted(reported) == sorted([*jobs, late])
    assert sum(entry.kind.startswith("D") for entry in rig.ledger.entries()) == 6
    assert reported[late].kind == "Dtimed_out"
    assert reported[jobs[0]].kind == "Dcrashed"
    assert pool.pid not in {entry.pid for entry in reported.values()}
    assert all(rig.job(job).state is State.DEAD for job in jobs)


def test_idle_worker_calls_the_hook_while_another_is_busy(redis_rig: Rig) -> None:
    redis_rig.app(APP)
    pool = redis_rig.start(n=2)
    long = redis_rig.enqueue("busy")
    redis_rig.until_started(long)
    job = redis_rig.enqueue("poison")
    redis_rig.until(lambda: redis_rig.ledger.entries("Dcrashed", job), "the hook has run")
    assert not redis_rig.ledger.ends(long)
    (redis_rig.folder / "proceed").touch()
    assert pool.stop() == 0


def test_hook_is_called_for_a_job_that_was_lost_too_often(redis_rig: Rig) -> None:
    redis_rig.app(APP)
    options = ("--pid-file", str(redis_rig.folder / "pool.pid"), "--max-lost", "1")
    job = redis_rig.enqueue("slow")
    pool = redis_rig.start(*options)
    redis_rig.until_started(job)
    os.kill(pool.pid, signal.SIGKILL)
    pool.wait()
    again = redis_rig.start(*options)
    redis_rig.until(lambda: redis_rig.ledger.entries("Dpoison", job), "the hook has run")
    assert redis_rig.job(job).reason == "poison"
    assert again.stop() == 0


@on_redis
def test_unfinished_hooks_are_called_after_a_killed_master_restarts(rig: Rig) -> None:
    rig.app(APP)
    options = ("--pid-file", str(rig.folder / "pool.pid"))
    pool = rig.start(*options, n=3)
    finished = rig.enqueue("fails")
    rig.until(lambda: rig.ledger.entries("Dmax_attempts", finished), "the hook has run")
    hold = rig.folder / "hold"
    hold.touch()
    own = rig.enqueue("fails")
    # Wait, or the next job could be prefetched with this one and wait behind its hook.
    rig.until(lambda: rig.ledger.entries("H", own), "a worker is in its hook")
    asked = rig.enqueue("poison")
    rig.until(lambda: rig.ledger.entries("H", asked), "another worker is in the hook")
    waiting = rig.enqueue("poison")
    rig.until(lambda: rig.job(waiting).state is State.DEAD, "it is dead")
    os.kill(pool.pid, signal.SIGKILL)
    pool.wait()
    rig.until_clean()
    hold.unlink()
    again = rig.start(*options)
    rig.until(lambda: len(_reported_jobs(rig)) == 4, "every hook has run")
    assert sorted(_reported_jobs(rig)) == sorted([finished, own, asked, waiting])
    assert again.stop() == 0
    assert not list(rig.folder.glob("pool.pid*"))


def test_killed_hook_is_retried_a_limited_number_of_times_and_survives_a_restart(redis_rig: Rig) -> None:
    rig = redis_rig
    rig.app(APP)
    options = ("--pid-file", str(rig.folder / "pool.pid"))
    pool = rig.start(*options, n=2)
    crashes_hook = rig.enqueue("crashes_hook")
    rig.until(lambda: pool.lines("hook_failed"), "its hook is given up")
    assert len(rig.ledger.entries("C", crashes_hook)) == MAX_HOOK_TRIES
    hold = rig.folder / "hold"
    hold.touch()
    job = rig.enqueue("fails")
    rig.until(lambda: rig.ledger.entries("H", job), "a worker is in its hook")
    os.kill(rig.ledger.entries("H", job)[0].pid, signal.SIGKILL)
    rig.until(lambda: len(rig.ledger.entries("H", job)) == 2, "another worker is in the hook")
    assert pool.stop(signal.SIGQUIT) == 0
    assert "next start" in pool.lines("hooks_not_called")[0]
    hold.unlink()
    again = rig.start(*options)
    rig.until(lambda: _reported_jobs(rig) == [job], "the hook has run")
    assert again.stop() == 0
    assert not list(rig.folder.glob("pool.pid*"))


@pytest.mark.slow_variants("-4$")
@pytest.mark.parametrize("concurrency", ["1", "4"])
def test_hook_survives_the_loss_of_its_host(redis_rig: Rig, concurrency: str) -> None:
    """There is no scoreboard file, so only the store knows of the call."""
    rig = redis_rig
    rig.app(APP)
    options = ("--lease", "3s", "-c", concurrency, "--threads")
    hold = rig.folder / "hold"
    hold.touch()
    job = rig.enqueue("fails")
    pool = rig.start(*options)
    rig.until(lambda: rig.ledger.entries("H", job), "a worker is in its hook")
    os.kill(pool.pid, signal.SIGKILL)
    pool.wait()
    rig.until_clean()
    hold.unlink()
    rig.run_burst(*options)
    assert _reported_jobs(rig) == [job]


def _reported_jobs(rig: Rig) -> list[str]:
    return [entry.job for entry in rig.ledger.entries() if entry.kind.startswith("D")]


ASYNC_APP = """
import asyncio

loops = []


@app.on_worker_start
async def start():
    loops.append(asyncio.get_running_loop())


@app.on_dead
async def on_dead(job):
    await asyncio.sleep(0)
    os.write(_ledger, f"D{loops == [asyncio.get_running_loop()]} {job.id} 0 0 {os.getpid()} 0\\n".encode())


@app.job(max_attempts=1)
async def step(kind):
    if kind == "fail":
        raise ValueError
    while kind == "wait" and not os.path.exists("release"):
        await asyncio.sleep(0.01)
"""


@pytest.mark.slow_variants("^1")
@on_redis
@pytest.mark.parametrize("concurrency", ["1", "4"])
def test_async_hook_runs_in_the_loop_of_the_start_hooks(rig: Rig, concurrency: str) -> None:
    rig.app(ASYNC_APP)
    # A sync worker prefetches the last two. Its helper thread then records the death while the loop is in use.
    *_, dead, _ = rig.enqueue_many("step", [("",)] * 40 + [("fail",), ("wait",)])
    pool = rig.start("-c", concurrency)
    rig.until_counts(dead=1)
    rig.release()
    rig.until(lambda: rig.ledger.entries("DTrue", dead) or pool.lines("hook_failed"), "the hook")
    assert (pool.stop(), pool.lines("hook_failed"), len(rig.ledger.entries("DTrue"))) == (0, [], 1)
