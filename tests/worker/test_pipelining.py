"""In a rush a worker's next batch comes while it runs the last: whatever happens then, each job is accounted for."""

from __future__ import annotations

import os
import signal

import pytest
import redis

from batchq.worker.prefetch import MAX_PREFETCH, OVERRUN_MS
from tests.support.pools import on_spool
from tests.support.rig import Pool, Rig, is_stopped
from tests.support.snippets import ALWAYS_SHORT, FULL_PREFETCH, override

JOBS = 4_000
#: Workers pipeline their claims from the third prefetch on.
PIPELINED = ALWAYS_SHORT + override("batchq.worker.prefetch", SUSTAINED=2)
#: A run is a byte. The handler itself finds the moments at which its worker holds more than a batch, so that no test
#: races the worker for one: `{then}` is done at the first `{times}` of them, and noted.
APP = """
_runs = os.open("runs", os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)


@app.job
def nothing(n):
    os.write(_runs, b".")
    if n % 200 == 0 and is_wanted() and app.store.stats("default").counts["active"] > {most}:
        note("S")
        {then}


def is_wanted():
    with open(os.environ["LEDGER"]) as ledger:
        return len(ledger.readlines()) < {times}
"""
#: Reads away what has come on any connection of the process, and ends it.
LOSE_ANSWERS = """
import contextlib, socket


def lose_answers():
    for descriptor in os.listdir("/dev/fd"):
        with contextlib.suppress(OSError), socket.socket(fileno=os.dup(int(descriptor))) as copy:
            if copy.family == socket.AF_INET and copy.recv(1 << 20, socket.MSG_DONTWAIT):
                copy.shutdown(socket.SHUT_RDWR)
"""
#: Freezes the process, and no signal tells it so: as a container that is paused.
FREEZE = """
def freeze():
    signal.signal(signal.SIGCONT, signal.SIG_IGN)
    os.kill(os.getpid(), signal.SIGSTOP)


def before_the_answer(frame, event, arg):
    if frame.f_code.co_qualname == "Feeder._finish_pipelined":
        sys.setprofile(None)
        freeze()
"""
#: From a job early in a whole batch on each takes 5 ms, until one comes that was given back.
SLOWER = f"""
phase = "quick"


@app.job
def work(n):
    global phase
    if phase == "quick" and n >= 500 and n % 100 == 0:
        stats = app.store.stats("default")
        if n - stats.totals["completed"] < 40 and stats.counts["active"] >= {MAX_PREFETCH} and current_job().token == 1:
            phase = "slow"
    if phase == "slow" and current_job().token > 1:
        phase = "over"
    if phase == "slow" and os.fstat(_ledger).st_size < 64 * {MAX_PREFETCH}:
        note("S")
        time.sleep(0.005)
"""
#: The batch passes 100 ms with its last job. That fails, and the script that would settle that can't.
BREAKS = """
import redis


def fail_last():
    last = app.store.stats("default").totals["completed"] + {most} - 1

    def before(frame, event, arg):
        if frame.f_code.co_name == "nothing" and event == "call" and frame.f_locals["n"] >= last:
            redis.Redis.from_url(os.environ["BATCHQ_URL"]).set({key!r}, "of another type")
            time.sleep(0.1)
            raise Retry(after=0)

    sys.setprofile(before)
"""


def runs(rig: Rig) -> int:
    return (rig.folder / "runs").stat().st_size


def fill(rig: Rig, handler: str, jobs: int = JOBS) -> None:
    for first in range(0, jobs, 400):
        rig.enqueue_many(handler, [(n,) for n in range(first, min(jobs, first + 400))])


def rush(rig: Rig, then: str, *args: str, times: int = 1, head: str = "") -> Pool:
    """A pool of one worker, once that has come to the first such moment."""
    rig.app(PIPELINED + head + APP.format(most=MAX_PREFETCH, then=then, times=times))
    fill(rig, "nothing")
    pool = rig.start(*args, ready=False)
    rig.until(rig.ledger.starts, "the next batch has come before the last has ended")
    return pool


def test_stop_gives_back_what_came_ahead(redis_rig: Rig) -> None:
    """All that ran is settled, and nothing else."""
    rig = redis_rig
    pool = rush(
        rig, "os.kill(os.getppid(), signal.SIGTERM); hold(); os.kill(os.getpid(), signal.SIGTERM)", head=FULL_PREFETCH
    )
    rig.until(lambda: pool.lines("stopping"), "the pool is stopping")
    rig.release()
    assert pool.wait() == 0
    stats = rig.stats()
    assert stats.counts["active"] == 0
    assert stats.counts["pending"] == JOBS - stats.totals["completed"] > 0
    assert runs(rig) == stats.totals["completed"]


def test_pause_ends_a_rush_with_all_settled(redis_rig: Rig) -> None:
    """What was claimed is done, nothing more; then it goes on."""
    rig = redis_rig
    rush(rig, "app.store.pause('default')")
    rig.until(lambda: rig.stats().paused, "it is paused")
    stats = rig.until_counts(active=0)
    assert stats.counts["pending"] > 0
    assert runs(rig) == stats.totals["completed"]
    rig.store.resume("default")
    rig.until_counts(done=JOBS)
    assert runs(rig) == JOBS


def test_nothing_stands_behind_a_long_job_in_a_rush(redis_rig: Rig) -> None:
    """Neither the rest of its batch nor the one that came ahead."""
    rig = redis_rig
    rush(rig, "time.sleep(600)")
    assert rig.until_counts(active=1).totals["completed"] == runs(rig) - 1


@pytest.mark.parametrize("freeze", ["freeze()", "sys.setprofile(before_the_answer)"], ids=["in a job", "between two"])
def test_worker_that_was_frozen_begins_nothing_that_others_have_done(redis_rig: Rig, freeze: str) -> None:
    """Only what had run before runs twice."""
    rig = redis_rig
    pool = rush(rig, freeze, "--lease", "1s", head=FREEZE)
    [frozen] = rig.ledger.starts()
    rig.until(lambda: is_stopped(frozen.pid), "it is stopped")
    pool.send(signal.SIGTTIN)
    rig.until_counts(done=JOBS)
    before = runs(rig)
    os.kill(frozen.pid, signal.SIGCONT)
    rig.until(lambda: pool.lines("sealed"), "it has learned that it was sealed")
    assert runs(rig) == before


def test_killed_worker_loses_nothing(redis_rig: Rig) -> None:
    """At most what had ended and was not settled yet runs again, and only the job that ran is charged."""
    rig = redis_rig
    rush(rig, "os.kill(os.getpid(), signal.SIGKILL)", times=2)
    assert rig.until_counts(done=JOBS).totals["crashed"] == 2
    assert JOBS < runs(rig) <= JOBS + 2 * 2 * MAX_PREFETCH


def test_call_is_made_again_where_scripts_were_flushed(redis_rig: Rig) -> None:
    rig = redis_rig
    rush(rig, f"redis.Redis.from_url({rig.url!r}).script_flush()", times=5, head="import redis\n")
    assert rig.until_counts(done=JOBS).totals["fenced"] == 0
    assert runs(rig) == JOBS


def test_what_a_lost_answer_had_claimed_is_given_back(redis_rig: Rig) -> None:
    """And nothing of the batch that ran meanwhile."""
    rig = redis_rig
    pool = rush(rig, "lose_answers()", times=3, head=FULL_PREFETCH + LOSE_ANSWERS)
    assert rig.until_counts(done=JOBS).totals["fenced"] == 0
    assert runs(rig) == JOBS
    assert pool.lines("unknown_claims")


def test_what_a_call_that_failed_in_part_has_given_back_is_not_begun(redis_rig: Rig) -> None:
    """Of the scripts of one call each fails by itself."""
    rig = redis_rig
    key = f"{rig.prefix}:{{default}}:traces"
    pool = rush(rig, "fail_last()", head=BREAKS.format(key=key, most=MAX_PREFETCH))
    rig.until(lambda: "traces" in pool.log() and pool.lines("store_failed"), "the call has failed")
    with redis.Redis.from_url(rig.url) as client:
        client.delete(key)
    rig.until_counts(done=JOBS)
    assert runs(rig) == JOBS


def test_batch_handler_behind_a_rush_has_whole_batches(redis_rig: Rig) -> None:
    """It claims more by itself, which no call may be ahead of."""
    rig = redis_rig
    many = "@app.job(batch=250, max_attempts=1)\ndef many(jobs):\n    assert len(jobs) == 250\n"
    rig.app(PIPELINED + many + APP.format(most=MAX_PREFETCH, then="pass", times=1))
    for _ in range(4):
        fill(rig, "nothing", 1_000)
        fill(rig, "many", 500)
    pool = rig.run_burst()
    assert rig.ledger.starts()
    assert (runs(rig), rig.stats().totals["completed"]) == (4_000, 6_000)
    assert not pool.lines("unknown_claims")


@on_spool
def test_batch_whose_jobs_have_all_become_slower_is_given_back(rig: Rig) -> None:
    """None of them is long, and together they would keep others waiting for most of a second."""
    rig.app(ALWAYS_SHORT + SLOWER)
    fill(rig, "work")
    rig.run_burst()
    assert 0 < len(rig.ledger.starts()) < 2 * OVERRUN_MS / 5


DEBOUNCED = """
@app.job(debounce=0.001, max_attempts=1)
def debounced(n):
    # The job holds a permit for its key, although the app declares no limits.
    assert any(gate.name.startswith("debounce") for gate in app.store.gates("default"))
    os.write(_runs, b".")
"""


def test_debounced_jobs_are_admitted_while_the_worker_pipelines(redis_rig: Rig) -> None:
    rig = redis_rig
    enqueue = "debounced.enqueue_many((n,) for n in range(5))"
    pool = rush(rig, enqueue, head=DEBOUNCED)
    fill(rig, "nothing", 1000)
    rig.until_counts(done=JOBS + 1005)
    assert runs(rig) == JOBS + 1005
    assert not pool.lines("unknown_claims")
