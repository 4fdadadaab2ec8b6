"""Tests for leases and fencing: late outcomes, reused pids, and masters that take over from each other."""

import os
import signal

import pytest

from batchq.core.formats.states import State
from tests.support.namespaces import NAMESPACE, can_be_pid_one
from tests.support.pool_commands import app_on, call, server_of, stays
from tests.support.pools import on_redis, on_spool
from tests.support.proxy import Proxy
from tests.support.rig import Rig, freeze, is_running
from tests.support.servers import flavours
from tests.support.snippets import time_limits_after

APP = """
@app.job(result=True, max_attempts=3, backoff=fixed(0.1))
def late(end):
    note("S")
    job = current_job()
    if job.token == 1:
        while not os.path.exists("gate"):
            time.sleep(0.01)
        note("E")
        if end == "fails":
            raise ValueError("from the late one")
        if end == "is buried":
            raise Dead("from the late one")
        if end == "snoozes":
            raise Snooze(60)
        if end == "a large result":
            return "x" * 60_000
    else:
        note("E")
    return job.token


@app.job(backoff=fixed(0.1))
def gated(gate="gate"):
    note("S")
    while not os.path.exists(gate):
        time.sleep(0.01)
    note("E")


@app.job(result=True)
def snoozes_once():
    note("S")
    if current_job().token == 1:
        raise Snooze(0.1)
    while not os.path.exists("gate"):
        time.sleep(0.01)
    return current_job().token


@app.job(timeout=3600, backoff=fixed(0.1))
def slow():
    gated()


@app.job(timeout=3600, backoff=fixed(0.1))
def limited(seconds):
    note("S")
    time.sleep(seconds)
    note("E")


@app.job(max_attempts=9, backoff=fixed(0.05))
def kills_worker():
    note("S")
    if not os.path.exists("repaired"):
        os.kill(os.getpid(), signal.SIGKILL)
    note("E")
"""


@pytest.mark.slow_variants("snoozes|buried|spool-fails|fails")
@pytest.mark.parametrize(
    ("rig", "end", "when"),
    [
        ("spool", "completes", "before"),
        ("spool", "fails", "after"),
        (flavours()[0], "fails", "before"),
        *((flavours()[0], end, "after") for end in ("is buried", "snoozes", "a large result")),
    ],
    indirect=["rig"],
)
def test_any_late_outcome_is_fenced_after_the_job_was_reaped(rig: Rig, end: str, when: str) -> None:
    rig.app(APP)
    job = rig.enqueue("late", end)
    pool = rig.start("--lease", "400ms", "--remember", "0", n=2)
    worker = rig.until_started(job)
    freeze(worker)
    if when == "before":
        # Resume the worker as soon as it is reaped, perhaps before another has claimed the job.
        rig.until(lambda: rig.stats().totals["lost"] == 1, "the worker is reaped")
        (rig.folder / "gate").touch()
        os.kill(worker, signal.SIGCONT)
    stats = rig.until_counts(completed=1, active=0)
    if when == "after":
        (rig.folder / "gate").touch()
        os.kill(worker, signal.SIGCONT)
    stats = rig.until_counts(fenced=1)
    kept = rig.job(job)
    assert (kept.state, kept.result, kept.errors[0]["kind"]) == (
        State.COMPLETED,
        rig.ledger.starts(job)[1].token,
        "WorkerLost",
    )
    assert len(kept.errors) == 1
    assert (stats.totals["completed"], stats.totals["retried"], stats.totals["snoozed"]) == (1, 0, 0)
    assert not any(stats.counts[state] for state in ("pending", "delayed", "active", "dead"))
    rig.until(lambda: pool.lines("fenced"), "the fenced outcome is logged")
    rig.until(lambda: worker in pool.registered("default"), "the worker has a new id")
    assert pool.stop() == 0
    assert len(pool.lines("fenced")) == 1


def test_outcome_with_an_old_token_is_ignored_while_the_same_worker_runs_the_job_again(redis_rig: Rig) -> None:
    rig = redis_rig
    rig.app(APP)
    with Proxy(int(rig.url.rsplit(":", 1)[1].split("/")[0])) as proxy:
        pool = rig.start("--socket-timeout", "500ms", BATCHQ_URL=proxy.url)
        rig.store.pause("default")
        job = rig.enqueue("snoozes_once")
        # Hold the first call that names the job, which acknowledges its first claim.
        held = proxy.hold(lambda frame, n: job.encode() in frame and b":active:" in frame)
        rig.store.resume("default")
        worker = rig.until_started(job, times=2)
        assert held.caught.is_set()
        held.release()
        assert (rig.job(job).state, rig.job(job).attempts) == (State.ACTIVE, 2)
        (rig.folder / "gate").touch()
        stats = rig.until_counts(done=1, active=0)
        assert {entry.pid for entry in rig.ledger.starts(job)} == {worker}
        assert (rig.job(job).result, stats.totals["snoozed"], stats.totals["fenced"]) == (2, 1, 0)
        assert pool.stop() == 0


@on_spool
def test_lost_job_is_retried_after_the_lease_regardless_of_its_time_limit(rig: Rig) -> None:
    rig.app(APP)
    job = rig.enqueue("slow")
    pool = rig.start("--lease", "600ms", n=1)
    os.kill(rig.until_started(job), signal.SIGKILL)
    rig.until_started(job, times=2)
    pool.stop(signal.SIGKILL)
    rig.start("--lease", "600ms")
    rig.until_started(job, times=3)
    (rig.folder / "gate").touch()
    rig.until_counts(done=1)


@on_spool
@pytest.mark.skipif(not can_be_pid_one(), reason="this host allows no PID namespace")
def test_restarted_container_with_the_same_pids_does_not_keep_the_old_leases(rig: Rig) -> None:
    rig.app(APP)
    jobs = rig.enqueue_many("gated", [()] * 2)
    runs = []
    for _ in range(2):
        shell = rig.start("--lease", "600ms", n=2, ready=False, before=NAMESPACE)
        rig.until(lambda: all(rig.job(job).state is State.ACTIVE for job in jobs), "both run")
        rig.until(lambda: len(rig.ledger.starts()) == 2 * (len(runs) + 1), "both began")
        pids_now = {entry.pid for job in jobs for entry in rig.ledger.starts(job)[-1:]}
        runs.append((pids_now, {rig.job(job).worker for job in jobs}))
        if len(runs) == 1:
            shell.process.kill()
            shell.wait()
            rig.until_clean()
    (pids, workers), (new_pids, new_workers) = runs
    assert pids & new_pids, "the second container had other pids: this run proved nothing"
    assert not workers & new_workers
    (rig.folder / "gate").touch()
    stats = rig.until_counts(done=2)
    assert (stats.totals["lost"], stats.totals["fenced"]) == (2, 0)


@on_redis
def test_pool_with_short_leases_respects_the_longer_leases_of_another(rig: Rig) -> None:
    rig.app(APP)
    slow = rig.start("-q", "slow", "--lease", "1h", queue="slow")
    fast = rig.start("-q", "fast", "-q", "slow", "--lease", "300ms", "--strict-order", queue="fast")
    held = rig.enqueue("gated", "slow-gate", queue="fast")
    rig.until_started(held)
    job = rig.enqueue("gated", queue="slow")
    worker = rig.until_started(job)
    assert worker in slow.workers()
    frozen = slow.freeze()
    stays(lambda: len(rig.ledger.starts(job)) == 1 and rig.stats("slow").totals["lost"] == 0, "it keeps its job", 0.7)
    slow.thaw(frozen)
    (rig.folder / "gate").touch()
    (rig.folder / "slow-gate").touch()
    rig.until_counts("slow", done=1)
    assert len(rig.ledger.starts(job)) == 1
    assert fast.stop() == slow.stop() == 0


@on_spool
def test_per_job_timeout_overrides_the_handler_and_the_setting_and_outlasts_the_lease(rig: Rig) -> None:
    rig.app(APP + time_limits_after("S"))
    long = rig.enqueue("limited", 1, timeout_ms=3_600_000)
    short = rig.enqueue("limited", 3600, timeout_ms=300, max_attempts=2)
    unlimited = rig.enqueue("gated")
    pool = rig.start("--lease", "300ms", "--timeout", "1h", n=3)
    rig.until_counts(done=1, dead=1)
    (rig.folder / "gate").touch()
    rig.until_counts(done=2)
    assert rig.job(short).reason == "timed_out"
    assert [len(rig.ledger.starts(job)) for job in (long, short, unlimited)] == [1, 2, 1]
    assert pool.stop() == 0


@on_redis
def test_requeued_poison_job_starts_with_a_crash_count_of_zero(rig: Rig) -> None:
    rig.app(APP)
    jobs = rig.enqueue_many("kills_worker", [()] * 3)
    rig.start(n=2)
    rig.until_counts(dead=3)
    assert {rig.job(job).reason for job in jobs} == {"poison"}
    call(rig, "requeue", jobs[0]).ended(0)
    rig.until(lambda: rig.job(jobs[0]).state is State.DEAD, "it dies of three crashes again")
    assert (len(rig.ledger.starts(jobs[0])), rig.job(jobs[0]).crashes) == (6, 3)
    (rig.folder / "repaired").touch()
    call(rig, "requeue", "--all", "--yes").ended(0)
    rig.until(lambda: rig.stats().totals["completed"] == 3, "all are done")
    assert [len(rig.ledger.starts(job)) for job in jobs] == [7, 4, 4]


def test_surviving_master_takes_over_leases_delayed_jobs_and_the_inbox(rig: Rig) -> None:
    rig.app(APP)
    rig.start("--lease", "500ms", n=1)
    job_file = rig.folder / "job_file"
    inbox = rig.folder / ("spool" if rig.kind == "spool" else "fallback") / "inbox"
    with app_on(rig, fallback_ephemeral=True) as app:
        for turn in range(2):
            other = rig.start("--lease", "500ms", "--fallback-ephemeral", n=1)
            held = [rig.enqueue("gated", f"gate-{turn}") for _ in range(2)]
            due = app.call("limited").options(delay=0.3).enqueue(0)
            rig.until(lambda: rig.ledger.starts(held[0]), "one of them runs")  # noqa: B023
            if rig.kind == "spool":
                job_file.write_text('{"job": "limited", "args": [0]}')
                os.rename(job_file, inbox / "new" / f"job-{turn}")
            other.process.kill()
            other.wait()
            (rig.folder / f"gate-{turn}").touch()
            want = (turn + 1) * (4 if rig.kind == "spool" else 3)
            rig.until_counts(done=want, active=0, delayed=0)
            assert rig.ledger.ends(due.id)
    if rig.kind != "spool":
        client = server_of(rig)
        locks = [name for name in client.scan_iter(f"{rig.prefix}*") if b"lock" in name and client.pttl(name) < 0]
        assert not locks
    assert not any(is_running(pool.pid) for pool in rig.pools[1:])


@pytest.mark.slow
def test_only_live_workers_stay_registered_and_a_deleted_report_is_restored(rig: Rig) -> None:
    rig.app(APP)
    for _ in range(4):
        pool = rig.start("--lease", "400ms", n=3)
        pool.process.kill()
        pool.wait()
    pool = rig.start("--lease", "400ms", n=2)
    rig.until(lambda: len(rig.store.leases("default").ends) == 2, "only live workers hold leases")
    if rig.kind != "spool":
        client = server_of(rig)
        client.delete(*client.keys(f"{rig.prefix}:master*"))
    rig.until(lambda: len(call(rig, "workers", "--json").lines) == 2, "the workers are listed again")
    shown = call(rig, "workers", "--json").lines
    assert {one["pid"] for one in shown} == set(pool.workers())
    assert all(one[name] not in (None, "") for one in shown for name in ("id", "host", "pid", "state"))
    assert pool.stop() == 0
    rig.until(lambda: not call(rig, "workers", "--json").lines, "no worker is listed")


@on_spool
@pytest.mark.slow
def test_job_of_a_killed_pool_is_recovered_with_the_default_lease(rig: Rig) -> None:
    rig.app(APP)
    job = rig.enqueue("gated")
    pool = rig.start()
    rig.until_started(job)
    pool.process.kill()
    pool.wait()
    rig.start()
    rig.until_started(job, times=2)
    (rig.folder / "gate").touch()
    rig.until_counts(done=1)
