"""A timeout has the same outcome whether the handler raises it or its worker is killed."""

import pytest

from batchq.core.formats.packs import serialize
from batchq.job import NewJob
from tests.support.pools import on_spool
from tests.support.snippets import time_limits_after

APP = """
def stuck():
    try:
        note("S")
        hold("never")
    except JobTimeout:
        hold("never")


options = {"timeout": 0.01, "max_attempts": 2, "backoff": [0]}
app.job(name="exact", dead_on=JobTimeout, **options)(stuck)
app.job(name="base", dead_on=Exception, **options)(stuck)
app.job(name="unlisted", retry_on=KeyError, dead_on=ValueError, **options)(stuck)
app.on_dead(lambda job: print("reported", job.job))
"""


def test_dead_on_ends_a_job_whose_worker_is_killed(rig):
    rig.app(APP + time_limits_after("S"))
    ids = [rig.enqueue(name) for name in ("exact", "base", "unlisted")]
    pool = rig.run_burst("--grace", "0")
    ends = [(len(rig.ledger.starts(one)), rig.job(one).reason) for one in ids]
    assert ends == [(1, "not_retryable"), (1, "not_retryable"), (2, "timed_out")]
    assert {rig.job(one).errors[0]["kind"] for one in ids} == {"JobTimeout"}
    assert len(pool.lines("died")) == pool.log().count("reported") == 3


THREADS = """
from batchq.master.tasks import health

kill_for = health._kill_for
health._kill_for = lambda child, *rest: (
    sum(entry.heard == run.number for entry, run in child.slot.in_progress()) == 2 and kill_for(child, *rest)
)


@app.job(dead_on=JobTimeout)
def bystander():
    note("S")
    hold()
"""


@on_spool
def test_every_job_that_has_timed_out_in_a_killed_worker_ends(rig):
    rig.app(APP + THREADS + time_limits_after("S"))
    rig.start("--grace", "0", "-c", "3", "--threads")
    rig.until_started(bystander := rig.enqueue("bystander"))
    ids = rig.enqueue_many("exact", [()] * 2)
    rig.until_counts(dead=2)
    assert [len(rig.ledger.starts(one)) for one in ids] == [1, 1]
    rig.until_started(bystander, times=2)
    assert rig.job(bystander).attempt == 1


@on_spool
@pytest.mark.slow
def test_other_rows_of_a_killed_pack_still_run(rig):
    rig.app("""
from batchq.master.tasks.health import LimitWatch

enforce = LimitWatch._enforce_time
LimitWatch._enforce_time = lambda self, child, *run: os.path.exists(str(child.pid)) and enforce(self, child, *run)

@app.job(batch=1, timeout=0.01, dead_on=JobTimeout, backoff=[0])
def load(jobs):
    if "slow" in jobs[0].args:
        signal.signal(signal.SIGUSR1, signal.SIG_IGN)
        open(str(os.getpid()), "w").close()
        hold()
    print("loaded", *jobs[0].args, flush=True)
""")
    rig.store.enqueue("default", [NewJob("pack", serialize("load", [["slow"], ["quick"]], [1, 2], None))])
    pool = rig.run_burst("--grace", "0")
    assert "loaded quick" in pool.log()
    assert "not_retryable" in pool.lines("died")[0]


BISECTED = """
from batchq.master.tasks.health import LimitWatch

enforce = LimitWatch._enforce_time
LimitWatch._enforce_time = lambda self, child, *run: os.path.exists(str(child.pid)) and enforce(self, child, *run)

@app.job(batch=4, bisect=True, timeout=0.01, dead_on=JobTimeout, backoff=[0])
def load(jobs):
    names = "".join(job.args[0] for job in jobs)
    if names == STUCK and jobs[0].attempt == 1:
        signal.signal(signal.SIGUSR1, signal.SIG_IGN)
        open(str(os.getpid()), "w").close()
        hold()
    if names == "abcd":
        raise ValueError
"""


@on_spool
@pytest.mark.parametrize(
    ("stuck", "dead"),
    [("ab", 0), pytest.param("cd", 2, marks=pytest.mark.slow), pytest.param("abcd", 4, marks=pytest.mark.slow)],
)
def test_killed_batch_call_ends_no_job_of_a_later_call(rig, stuck, dead):
    rig.app(f"STUCK = {stuck!r}" + BISECTED)
    rig.enqueue_many("load", [(name,) for name in "abcd"])
    pool = rig.run_burst("--grace", "0")
    assert len(pool.lines("killed")) == 1
    assert len(pool.lines("died")) == dead
    rig.until_counts(done=4 - dead)


BLOCKED_LOOP = """
import asyncio
from batchq.master.tasks import health

enforce, kill_for = health.LimitWatch._enforce_time, health._kill_for
health.LimitWatch._enforce_time = lambda self, child, *run: (
    os.path.exists(str(child.pid)) and enforce(self, child, *run)
)
health._kill_for = lambda child, entry, run, grace_ms: (
    run.handler == "block" and len(child.interrupted_at) == 2 and kill_for(child, entry, run, grace_ms)
)

@app.job(timeout=0.01, dead_on=JobTimeout)
async def block():
    open(str(os.getpid()), "w").close()
    hold("never")

@app.job(timeout=0.01, dead_on=JobTimeout)
async def bystander():
    if not os.path.exists("started"):
        open("started", "w").close()
        await asyncio.Event().wait()
"""


@on_spool
def test_job_that_only_waited_for_a_blocked_event_loop_starts_again(rig):
    rig.app(BLOCKED_LOOP)
    rig.enqueue("bystander")
    blocker = rig.enqueue("block")
    pool = rig.run_burst("--grace", "0", "-c", "2")
    assert len(pool.lines("died")) == 1
    assert rig.job(blocker).reason == "not_retryable"
    rig.until_counts(done=1)
