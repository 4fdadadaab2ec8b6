"""Batch handlers in real workers: batch sizes, crashes, timeouts and shutdowns."""

import os
import signal

from batchq.core.formats.states import State
from tests.support.pools import on_redis, on_spool
from tests.support.rig import Rig

APP = """
_calls = os.open("calls", os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)


def record_call(jobs):
    numbers = ",".join(str(job.args[0]) for job in jobs)
    os.write(_calls, f"{os.getpid()} {numbers}\\n".encode())
    return [job.args[0] for job in jobs]


@app.job(batch=300, linger=0.1, backoff=fixed(0.1))
def load(jobs):
    record_call(jobs)


@app.job(batch=50, linger=0.5, backoff=fixed(0.1))
def poison(jobs):
    if 7 in record_call(jobs):
        os.kill(os.getpid(), signal.SIGKILL)


@app.job(batch=50, linger=0.2, backoff=fixed(0.1), timeout=0.3, max_attempts=2)
def late(jobs):
    if 1 in record_call(jobs):
        time.sleep(3600)


@app.job(batch=50, linger=0.2)
def waits(jobs):
    record_call(jobs)
    while not os.path.exists("proceed"):
        time.sleep(0.01)


@app.job(batch=8, linger=0.5, bisect=True, max_attempts=4, backoff=fixed(0.1))
def by_halves(jobs):
    numbers = record_call(jobs)
    if 2 in numbers:
        raise ValueError("not with this one")
    if 7 in numbers:
        os.kill(os.getpid(), signal.SIGKILL)


@app.job
def single(n):
    os.write(_calls, f"{os.getpid()} single{n}\\n".encode())
"""


def calls(rig: Rig) -> list[list[str]]:
    """Return the arguments of each handler call."""
    path = rig.folder / "calls"
    return [line.split()[1].split(",") for line in path.read_text().splitlines()] if path.exists() else []


def test_batches_are_full_and_every_job_runs_once(rig: Rig) -> None:
    rig.app(APP)
    ids = rig.enqueue_many("load", [(n,) for n in range(2000)])
    rig.enqueue_many("single", [(n,) for n in range(3)])
    rig.run_burst(n=1)
    done = calls(rig)
    numbers = sorted(int(n) for call in done for n in call if n.isdecimal())
    assert numbers == list(range(2000))
    assert sorted(call[0] for call in done if not call[0].isdecimal()) == ["single0", "single1", "single2"]
    sizes = sorted((len(call) for call in done if call[0].isdecimal()), reverse=True)
    assert sizes[0] == 300
    assert len(sizes) <= 12, sizes
    stats = rig.stats()
    assert stats.totals["completed"] == len(ids) + 3
    assert stats.totals["fenced"] == 0


@on_spool
def test_jobs_enqueued_during_linger_join_the_batch(rig: Rig) -> None:
    rig.app(APP.replace("batch=300, linger=0.1", "batch=3, linger=20"))
    rig.start(n=1)
    rig.enqueue("load", 0)
    rig.until_counts(active=1)
    rig.enqueue_many("load", [(1,), (2,)])
    rig.until_counts(done=3)
    assert calls(rig) == [["0", "1", "2"]]


@on_redis
def test_job_that_kills_its_worker_is_isolated_as_poison(rig: Rig) -> None:
    """The first crash is charged to the whole batch. After that, each job runs alone."""
    rig.app(APP)
    ids = rig.enqueue_many("poison", [(n,) for n in range(20)])
    rig.start(n=1)
    stats = rig.until_counts(done=19, dead=1)
    job = rig.job(ids[7])
    assert (job.state, job.reason, job.attempts, job.crashes) == (State.DEAD, "poison", 3, 3)
    assert stats.totals["crashed"] == 20 + 2
    first, *rest = calls(rig)
    assert len(first) == 20
    assert {len(call) for call in rest} == {1}


@on_spool
def test_timeout_applies_to_the_whole_batch(rig: Rig) -> None:
    rig.app(APP)
    ids = rig.enqueue_many("late", [(n,) for n in range(3)])
    pool = rig.start(n=1)
    rig.until_counts(dead=3)
    assert {rig.job(id).reason for id in ids} == {"timed_out"}
    assert {rig.job(id).errors[0]["kind"] for id in ids} == {"JobTimeout"}
    assert rig.stats().totals["crashed"] == 0
    assert not pool.lines("killed")
    rig.enqueue("single", 1)
    rig.until_counts(done=1)


@on_spool
def test_shutdown_releases_the_batch_in_order_without_using_an_attempt(rig: Rig) -> None:
    rig.app(APP)
    ids = rig.enqueue_many("waits", [(n,) for n in range(5)])
    pool = rig.start("--shutdown-timeout", "0.3", "--grace", "0.3", n=1)
    rig.until(lambda: calls(rig), "the handler has started")
    assert pool.stop() == 0
    jobs = [rig.job(id) for id in ids]
    assert {(job.state, job.attempt, job.crashes) for job in jobs} == {(State.PENDING, 0, 0)}
    assert [job.id for job in rig.store.jobs("default", State.PENDING).jobs] == ids
    assert rig.stats().totals["retried"] == 0


@on_spool
def test_cancelling_one_job_does_not_interrupt_its_batch(rig: Rig) -> None:
    rig.app(APP)
    ids = rig.enqueue_many("waits", [(n,) for n in range(3)])
    rig.start(n=1, BATCHQ_LEASE="1s")
    rig.until(lambda: calls(rig), "the handler has started")
    assert rig.store.cancel("default", ids[:1]) == ["marked"]
    other = rig.store.leases("default").ends
    rig.until(
        lambda: rig.store.leases("default").ends != other, "the leases were renewed, and the cancellation was read"
    )
    (rig.folder / "proceed").touch()
    rig.until_counts(done=3)
    assert len(calls(rig)) == 1


@on_spool
def test_batch_is_recovered_after_the_master_is_killed(rig: Rig) -> None:
    rig.app(APP)
    rig.enqueue_many("waits", [(n,) for n in range(4)])
    pool = rig.start("--pid-file", "master.pid", n=1)
    rig.until(lambda: calls(rig), "the handler has started")
    os.kill(pool.pid, signal.SIGKILL)
    pool.process.wait()
    (rig.folder / "proceed").touch()
    rig.start("--pid-file", "master.pid", n=1)
    stats = rig.until_counts(done=4)
    assert stats.totals["lost"] == 4
    assert stats.totals["crashed"] == 0


@on_spool
def test_finished_jobs_are_acknowledged_before_the_next_bisect_call(rig: Rig) -> None:
    rig.app(APP)
    ids = rig.enqueue_many("by_halves", [(n,) for n in range(8)])
    rig.start(n=1)
    stats = rig.until_counts(done=6, dead=2)
    assert {rig.job(ids[n]).reason for n in (2, 7)} == {"max_attempts", "poison"}
    by_number = [sum(str(n) in call for call in calls(rig)) for n in range(8)]
    # The whole batch, its first half and its first quarter.
    assert by_number[0] == by_number[1] == 3
    assert stats.totals["fenced"] == 0
