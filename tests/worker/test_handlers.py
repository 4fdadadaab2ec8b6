"""Handlers that fail, start child processes, or control their own job."""

import os
import signal
from itertools import pairwise

import psutil
import pytest

from batchq import App
from batchq.core.formats.states import State
from tests.support.pools import on_spool
from tests.support.rig import Rig, is_running
from tests.support.waiting import DEADLINE_S

BAD = """
import ctypes, resource

resource.setrlimit(resource.RLIMIT_CORE, (0, 0))


class Unprintable(Exception):
    def __str__(self):
        raise RuntimeError("no text")


@app.job(max_attempts=1)
def exits():
    sys.exit(3)


@app.job(max_attempts=1)
def interrupts():
    raise KeyboardInterrupt


@app.job(max_attempts=1)
def unprintable():
    raise Unprintable


@app.job(max_attempts=1)
def recurses():
    def deeper():
        return deeper() + 1
    deeper()


@app.job(max_attempts=1)
def surrogate():
    raise ValueError("\\udcff" * 10 + "x" * 100_000)


@app.job(max_attempts=1, result=True)
def unpackable():
    return {1, 2}



@app.job(max_attempts=1)
def leaves():
    note("S")
    os._exit(3)


@app.job(max_attempts=1)
def leaves_well():
    note("S")
    os._exit(0)


@app.job(max_attempts=1)
def crashes():
    note("S")
    ctypes.string_at(0)


@app.job
def short():
    note("S")
    note("E")
"""

#: Handler -> the job's reason, the error's kind, and part of its text.
EXPECTED_ERRORS = {
    "exits": ("max_attempts", "SystemExit", "3"),
    "interrupts": ("max_attempts", "KeyboardInterrupt", "KeyboardInterrupt"),
    "unprintable": ("max_attempts", "Unprintable", "__str__ raises"),
    "recurses": ("max_attempts", "RecursionError", "maximum recursion depth"),
    "surrogate": ("max_attempts", "ValueError", "udcff"),
    "unpackable": ("bad_result", "TypeError", "result"),
    "leaves": ("crashed", "WorkerCrashed", "exit code 3"),
    "leaves_well": ("crashed", "WorkerCrashed", "exit code 0"),
    "crashes": ("crashed", "WorkerCrashed", "SIGSEGV"),
}


@on_spool
def test_exceptions_and_crashes_are_recorded_and_the_pool_continues(rig: Rig) -> None:
    rig.app(BAD)
    jobs = {name: rig.enqueue(name) for name in EXPECTED_ERRORS}
    good = rig.enqueue_many("short", [()] * 40)
    rig.run_burst(n=2)
    for name, (reason, kind, text) in EXPECTED_ERRORS.items():
        dead = rig.job(jobs[name])
        assert (name, dead.state, dead.reason, dead.attempt) == (name, State.DEAD, reason, 1)
        assert (name, dead.errors[0]["kind"]) == (name, kind)
        assert text in dead.errors[0]["error"]
        assert len(dead.errors[0]["error"]) <= 8192
        # The error records the duration, even if the worker crashed.
        assert 0 <= dead.errors[0]["at_ms"] - dead.errors[0]["started_ms"] < 60_000
    stats = rig.stats()
    assert (stats.totals["crashed"], stats.totals["dead"]) == (3, len(EXPECTED_ERRORS))
    assert stats.totals["completed"] == len(good)
    assert len({entry.job for entry in rig.ledger.ends()}) == len(good)


SPAWNS = """
@app.job
def leaves_child():
    note("S")
    pid = os.fork()
    if pid == 0:
        time.sleep(600)
        os._exit(0)
    open("child", "w").write(str(pid))
    os.rename("child", "child.pid")
    note("E")


@app.job
def leaves_program():
    note("S")
    program = subprocess.Popen(["sleep", "600"])
    open("program", "w").write(str(program.pid))
    os.rename("program", "program.pid")
    note("E")


@app.job(result=True)
def uses_programs():
    return [
        subprocess.run(["sh", "-c", "echo out"], capture_output=True, text=True).stdout,
        subprocess.run(["sh", "-c", "exit 4"]).returncode,
        # A signal ends the program, as it would under a shell.
        subprocess.run(["sh", "-c", "kill -INT $$; echo survived"], capture_output=True).returncode,
        subprocess.run(["sh", "-c", "kill -HUP $$; echo survived"], capture_output=True).returncode,
    ]


@app.job(result=True)
def maps():
    import multiprocessing
    with multiprocessing.get_context("fork").Pool(2) as pool:
        return pool.map(abs, [-1, -2, -3])


@app.job(max_attempts=1)
def returns_twice():
    note("S")
    os.fork()
    note("E")


@app.job
def short():
    note("S")
    note("E")
"""


@on_spool
def test_child_processes_of_a_handler_end_with_the_worker(rig: Rig) -> None:
    rig.app(SPAWNS)
    pool = rig.start(n=1)
    [first] = pool.workers()
    job = rig.enqueue("leaves_child")
    rig.until_counts(done=1)
    child = int((rig.folder / "child.pid").read_text())
    assert is_running(child)
    os.kill(first, 9)
    rig.until(lambda: not is_running(child), "the child is gone")
    program_job = rig.enqueue("leaves_program")
    rig.until_counts(done=2)
    program = int((rig.folder / "program.pid").read_text())
    assert is_running(program)
    assert pool.stop() == 0
    rig.until(lambda: not is_running(program), "the program is gone")
    assert {rig.ledger.starts(one)[0].attempt for one in (job, program_job)} == {1}


@on_spool
def test_handlers_can_use_subprocess_and_multiprocessing(rig: Rig) -> None:
    rig.app(SPAWNS)
    pool = rig.start(n=2)
    with App(rig.url, prefix=rig.prefix, spool=rig.settings.spool) as app:
        used = app.enqueue("uses_programs", result=True)
        mapped = app.enqueue("maps", result=True)
        assert used.result(timeout=DEADLINE_S) == ["out\n", 4, -2, -1]
        assert mapped.result(timeout=DEADLINE_S) == [1, 2, 3]
    assert pool.stop() == 0


EARLY_SIGNAL = """
to_send = []
# This runs in the child before the worker's own fork hook.
os.register_at_fork(after_in_child=lambda: to_send and os.kill(os.getpid(), to_send[0]))


@app.job(result=True, threads=True)
def forks(number):
    to_send[:] = [number]
    if (pid := os.fork()) == 0:
        os._exit(0)
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    return [code, number in signal.pthread_sigmask(signal.SIG_BLOCK, [])]
"""


@pytest.mark.slow_variants("^2")
@on_spool
@pytest.mark.parametrize("concurrency", ["1", "2"])
def test_child_of_a_handler_can_be_terminated_right_after_the_fork(rig: Rig, concurrency: str) -> None:
    """multiprocessing does this when it closes a pool, and then waits for the child."""
    rig.app(EARLY_SIGNAL)
    rig.start("-c", concurrency)
    with App(rig.url, prefix=rig.prefix, spool=rig.settings.spool) as app:
        for number in (signal.SIGTERM.value, signal.SIGHUP.value):
            assert app.enqueue("forks", [number], result=True).result(timeout=DEADLINE_S) == [-number, False]


@on_spool
def test_forked_copy_of_a_handler_neither_acknowledges_nor_claims(rig: Rig) -> None:
    rig.app(SPAWNS)
    pool = rig.start(n=1)
    [worker] = pool.workers()
    job = rig.enqueue("returns_twice")
    rig.until(lambda: len(rig.ledger.ends(job)) == 2, "both have come back")
    rig.until_counts(done=1, active=0)
    jobs = rig.enqueue_many("short", [()] * 100)
    stats = rig.until_counts(done=1 + len(jobs))
    assert {entry.pid for entry in rig.ledger.starts() if entry.job in jobs} == {worker}
    assert stats.totals["fenced"] == 0
    rig.until(lambda: not any(is_running(one.pid) for one in psutil.Process(worker).children()), "the copy has exited")
    assert pool.stop() == 0
    assert not pool.lines("unknown_claims")


JOB_CONTROL = """
@app.job(result=True)
def add(one, two=0):
    return {"sum": one + two, "token": current_job().token, "attempt": current_job().attempt, "id": current_job().id}


@app.job(result=True)
async def add_async(one, two):
    import asyncio
    await asyncio.sleep(0.01)
    return one + two


@app.job(result=True, max_attempts=3, backoff=fixed(3600))
def retries_later():
    note("S")
    if current_job().attempt == 1:
        raise Retry("later, please", after=0.3)
    return current_job().attempt


@app.job(result=True, max_attempts=1)
def snoozes():
    note("S")
    for name in ("first", "second"):
        if not os.path.exists(name):
            open(name, "w").close()
            raise Snooze(0.2)
    return current_job().attempt


@app.job(max_attempts=9)
def gives_up():
    note("S")
    raise Dead("no such customer")
"""


@pytest.mark.smoke
def test_results_retry_snooze_and_dead_work_in_a_real_pool(rig: Rig) -> None:
    rig.app(JOB_CONTROL)
    pool = rig.start(n=2)
    with App(rig.url, prefix=rig.prefix, spool=rig.settings.spool) as app:
        added = app.enqueue("add", [2], {"two": 3}, result=True)
        result = added.result(timeout=DEADLINE_S)
        assert (result["sum"], result["attempt"], result["id"]) == (5, 1, added.id)
        assert result["token"] >= 1
        assert app.enqueue("add_async", [2, 5], result=True).result(timeout=DEADLINE_S) == 7
        late, sleepy = app.enqueue("retries_later", result=True), app.enqueue("snoozes", result=True)
        lost = app.enqueue("gives_up")
        assert late.result(timeout=DEADLINE_S) == 2
        assert sleepy.result(timeout=DEADLINE_S) == 1
        first, second = rig.ledger.starts(late.id)
        assert (second.at_ns - first.at_ns) / 1e9 >= 0.3
        starts = rig.ledger.starts(sleepy.id)
        assert [entry.attempt for entry in starts] == [1, 1, 1]
        assert all((b.at_ns - a.at_ns) / 1e9 >= 0.2 for a, b in pairwise(starts))
        assert starts[0].token < starts[1].token < starts[2].token
        rig.until(lambda: lost.status() is State.DEAD, "it is dead")
    dead = rig.job(lost.id)
    assert (dead.reason, dead.errors[0]["error"], dead.attempt) == ("buried", "no such customer", 1)
    assert len(rig.ledger.starts(lost.id)) == 1
    assert pool.stop() == 0
