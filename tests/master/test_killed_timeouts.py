"""A timeout has the same outcome whether the handler raises it or its worker is killed."""

import pytest

from batchq.core.packs import serialize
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
from batchq.master import health

kill_for = health._kill_for
health._kill_for = lambda child, *rest: os.path.exists("kill") and kill_for(child, *rest)


@app.job(dead_on=JobTimeout)
def bystander():
    note("S")
    hold()
"""


@on_spool
def test_every_job_that_has_timed_out_in_a_killed_worker_ends(rig):
    rig.app(APP + THREADS + time_limits_after("S"))
    pool = rig.start("--grace", "0", "-c", "3", "--threads")
    rig.until_started(bystander := rig.enqueue("bystander"))
    ids = rig.enqueue_many("exact", [()] * 2)
    rig.until(lambda: len(pool.lines("timed_out")) == 2, "both have timed out")
    rig.release("kill")
    rig.until_counts(dead=2)
    assert [len(rig.ledger.starts(one)) for one in ids] == [1, 1]
    rig.until_started(bystander, times=2)
    assert rig.job(bystander).attempt == 1


@on_spool
@pytest.mark.slow
def test_other_rows_of_a_killed_pack_still_run(rig):
    rig.app("""
from batchq.master.health import LimitWatch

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
