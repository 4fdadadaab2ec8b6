"""Replacing workers that reach their job limit or memory limit."""

from collections import Counter

from batchq.core.formats.states import State
from tests.support.pools import on_redis, on_spool
from tests.support.rig import Rig
from tests.support.snippets import override
from tests.support.waiting import let_pass

APP = """
kept = []


@app.job(max_attempts=3, backoff=fixed(0.1))
def quick(n=0):
    note("S")
    note("E")


@app.job(batch_claim=False)
def leaks():
    note("S")
    kept.append(bytearray(os.urandom(1) * (24 << 20)))
    note("E")


@app.job(max_attempts=3)
async def waits(for_it=""):
    import asyncio
    note("S")
    while for_it and not os.path.exists(for_it):
        await asyncio.sleep(0.01)
    note("E")


@app.job
async def swells():
    kept.append(bytearray(b"x" * (200 << 20)))


@app.job(max_attempts=2, backoff=fixed(0.1))
def grows():
    note("S")
    kept.append(bytearray(b"x" * (200 << 20)))
    time.sleep(3600)
    note("E")
"""


@on_redis
def test_worker_is_replaced_after_max_jobs(rig: Rig) -> None:
    rig.app(APP)
    ids = rig.enqueue_many("quick", [(n,) for n in range(400)])
    pool = rig.run_burst("--max-jobs", "50", n=2)
    runs = Counter(entry.job for entry in rig.ledger.ends())
    assert runs == Counter(ids)
    by_worker = Counter(entry.pid for entry in rig.ledger.ends())
    # A worker finishes its prefetched jobs before it exits.
    assert max(by_worker.values()) <= 50 + 128
    assert len(by_worker) > 2
    assert pool.lines("recycled")
    totals = rig.stats().totals
    assert (totals["completed"], totals["retried"], totals["crashed"]) == (400, 0, 0)


@on_spool
def test_concurrent_worker_is_replaced_while_its_long_jobs_run_and_stay_cancellable(rig: Rig) -> None:
    rig.app(APP)
    pool = rig.start("-c", "4", "--threads", "--max-jobs", "10")
    long = [rig.enqueue("waits", "go") for _ in range(2)]
    first = rig.until_started(long[0])
    rig.until_started(long[1])
    rig.enqueue_many("waits", [()] * 60)
    # The long jobs leave enough slots free for these to finish.
    rig.until_counts(done=60)
    assert not any(rig.ledger.ends(job) for job in long)
    assert first in pool.workers()
    rig.store.cancel("default", [long[0]])
    rig.until(lambda: rig.stats().totals["cancelled"] == 1, "the job is cancelled")
    (rig.folder / "go").touch()
    rig.until_counts(done=61, active=0)
    rig.until(lambda: first not in pool.workers(), "the first has gone")
    assert len({entry.pid for entry in rig.ledger.ends()}) > 2
    assert {entry.attempt for entry in rig.ledger.starts()} == {1}
    assert pool.stop() == 0


def hold_two_workers_past_max_jobs(rig: Rig, *flags: str, slow_s: float = 0.01, second_waits_for: str = "go"):
    """Give two workers in turn a long job. The pool has no room for a third. Return the pool and the second's pid."""
    threshold = override("batchq.worker.departure", SLOW_S=slow_s)
    rig.app(APP + override("batchq.worker.recycle", LOOK_S=0, JITTER=0) + threshold)
    pool = rig.start("-c", "4", "--threads", "--max-jobs", "2", *flags, n=1)
    for turn, signal_file in enumerate(("go", second_waits_for), 1):
        pid = rig.until_started(rig.enqueue("waits", signal_file))
        rig.until_started(rig.enqueue("waits"))
        rig.until(lambda turn=turn: len(pool.lines("recycled")) == turn, "the worker has reached max_jobs")
    return pool, pid


def test_concurrent_worker_claims_beyond_max_jobs_until_it_can_be_replaced(rig: Rig) -> None:
    pool, second = hold_two_workers_past_max_jobs(rig)
    assert {rig.until_started(job) for job in rig.enqueue_many("waits", [()] * 20)} == {second}
    assert len(pool.workers()) == 2
    (rig.folder / "go").touch()
    rig.until(lambda: second not in pool.workers(), "the second has gone")
    rig.until_started(rig.enqueue("waits"))


@on_spool
def test_worker_without_a_slow_job_keeps_max_jobs_although_it_has_no_replacement(rig: Rig) -> None:
    # Under a steady load, a worker that went on claiming would never be empty, and so would never exit.
    _, second = hold_two_workers_past_max_jobs(rig, slow_s=3600)
    later = rig.enqueue("waits")
    let_pass(1.2)
    (rig.folder / "go").touch()
    assert rig.until_started(later) != second


@on_spool
def test_slow_job_that_was_claimed_beyond_max_jobs_allows_no_further_claims(rig: Rig) -> None:
    # Otherwise a steady load of slow jobs would keep the worker alive for as long as the first one's job runs.
    _, second = hold_two_workers_past_max_jobs(rig, second_waits_for="early")
    assert rig.until_started(rig.enqueue("waits", "go")) == second
    (rig.folder / "early").touch()
    rig.until_counts(done=3, active=2)
    later = rig.enqueue("waits")
    let_pass(0.3)
    (rig.folder / "go").touch()
    assert rig.until_started(later) != second


@on_spool
def test_max_rss_ends_the_claims_of_a_worker_that_is_beyond_max_jobs(rig: Rig) -> None:
    pool, second = hold_two_workers_past_max_jobs(rig, "--max-rss", "200MiB")
    rig.enqueue("swells")
    rig.until(lambda: any("max_rss" in line for line in pool.lines("recycled")), "the worker has reached max_rss")
    later = rig.enqueue("waits")
    let_pass(0.3)
    (rig.folder / "go").touch()
    assert rig.until_started(later) != second


@on_spool
def test_worker_above_max_rss_is_replaced_between_jobs(rig: Rig) -> None:
    rig.app(APP + override("batchq.worker.recycle", LOOK_S=0))
    ids = rig.enqueue_many("leaks", [()] * 8)
    pool = rig.run_burst("--max-rss", "140MiB", n=1)
    assert Counter(entry.job for entry in rig.ledger.ends()) == Counter(ids)
    assert len({entry.pid for entry in rig.ledger.ends()}) > 1
    assert any("max_rss" in line for line in pool.lines("recycled"))
    assert rig.stats().totals["crashed"] == 0


@on_spool
def test_worker_above_max_rss_hard_is_killed_and_its_job_is_charged(rig: Rig) -> None:
    rig.app(APP)
    rig.start("--max-rss-hard", "160MiB", n=2)
    greedy = rig.enqueue("grows")
    rig.until(lambda: rig.job(greedy).state is State.DEAD, "the job is dead")
    job = rig.job(greedy)
    assert (job.reason, job.crashes, job.attempt) == ("crashed", 2, 2)
    assert "max_rss_hard" in job.errors[0]["error"]
    after = rig.enqueue("quick")
    rig.until(lambda: rig.ledger.ends(after), "the next job has run")
