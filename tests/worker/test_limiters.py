"""Limits, rates and circuit breakers in real pools."""

import itertools

from batchq.core.formats.states import State
from tests.support.pools import on_redis, on_spool
from tests.support.rig import Rig
from tests.support.snippets import override

APP = """
import asyncio


@app.job(limit=3, key=lambda host, *_: host)
async def calls(host, seconds):
    note("S")
    while not os.path.exists("release"):
        await asyncio.sleep(0.02)
    await asyncio.sleep(seconds)
    note("E")


async def sleeps(seconds):
    note("S")
    while not os.path.exists("release"):
        await asyncio.sleep(0.02)
    await asyncio.sleep(seconds)
    note("E")


app.job(name="whole", limit=2)(sleeps)
app.limit_queue("narrow", limit=3)
app.job(name="left", queue="narrow")(sleeps)
app.job(name="right", queue="narrow")(sleeps)


@app.job(rate="20/h")
async def rated():
    note("S")


@app.job(rate="1000/s")
async def in_turn():
    note("S")


@app.job(concurrency=2)
async def narrow():
    note("S")
    await asyncio.sleep(0.05)
    note("E")


@app.job(key=lambda host: host, breaker=Breaker(failures=3, reset=0.4), backoff=fixed(0.1), max_attempts=5)
async def posts(host):
    note("S")
    if host == "dead" and not os.path.exists("recovered"):
        raise OSError("no route")
    note("E")


@app.job(limit=2)
def plain():
    note("S")
    time.sleep(0.01)
    note("E")


@app.job(limit=1, key=lambda: 1 / 0, max_attempts=1)
async def no_key():
    note("S")
"""

#: A handler that blocks the event loop from before the worker's first admission call until 0.3 s after it.
BLOCKS = """
from batchq.worker.session import WorkerSession

_admit, blocking, admitted = WorkerSession.admit, threading.Event(), threading.Event()
# A call that ended at once would let the admitted jobs start before the loop is blocked.
WorkerSession.admit = lambda *args, **keys: (blocking.wait(), _admit(*args, **keys), admitted.set())[1]


@app.job
async def blocks():
    # An eagerly started task must first let the worker make the call.
    await asyncio.sleep(0)
    blocking.set()
    admitted.wait()
    time.sleep(0.3)
"""


def most_at_once(rig: Rig, jobs: set[str]) -> int:
    steps = [(s.at_ns, 1) for s in rig.ledger.starts() if s.job in jobs]
    steps += [(e.at_ns, -1) for e in rig.ledger.ends() if e.job in jobs]
    return max(itertools.accumulate(step for _, step in sorted(steps)))


def test_key_handler_and_queue_limits_hold_across_two_masters(rig: Rig) -> None:
    rig.app(APP)
    hosts = {host: rig.enqueue_many("calls", [(host, 0.05)] * 24) for host in ("one", "two", "three")}
    whole = rig.enqueue_many("whole", [(0.02,)] * 20)
    narrow = [
        job for _ in range(10) for name in ("left", "right") for job in rig.enqueue_many(name, [(0.02,)], "narrow")
    ]
    rig.store.pause("default")
    rig.store.pause("narrow")
    # Fourteen jobs may run at once, which is more than one pool has slots for.
    pools = [rig.start("-c", "8", "--threads") for _ in range(2)]
    rig.store.resume("default")
    rig.store.resume("narrow")
    rig.until(lambda: len(rig.ledger.starts()) >= 14, "every limit is reached")
    rig.release()
    rig.until_counts(done=92)
    rig.until_counts("narrow", done=20)
    for host, jobs in hosts.items():
        assert most_at_once(rig, set(jobs)) == 3, host
    assert most_at_once(rig, set(whole)) == 2
    assert most_at_once(rig, set(narrow)) == 3
    assert {entry.attempt for entry in rig.ledger.starts()} == {1}
    assert rig.store.gates("default") == rig.store.gates("narrow") == []
    assert [pool.stop() for pool in pools] == [0, 0]


@on_redis
def test_two_masters_share_one_rate_limit(rig: Rig) -> None:
    """The period is an hour, so exactly one period's worth of jobs runs. The contract tests cover later periods."""
    rig.app(APP + override("batchq.worker.concurrent", LATE_MS=3_600_000))
    for _ in range(2):
        rig.start("-c", "5", "--threads")
    rig.enqueue_many("rated", [()] * 60)
    rig.until_counts(done=20, delayed=40)
    assert len(rig.ledger.starts()) == 20


@on_spool
def test_job_that_starts_late_after_rate_admission_is_admitted_again(rig: Rig) -> None:
    """Late starts could exceed the rate in the next window. One in four still runs, so that the worker progresses."""
    rig.app(APP + BLOCKS)
    rig.enqueue("blocks")
    jobs = rig.enqueue_many("in_turn", [()] * 6)
    pool = rig.start("-c", "10", "--threads")
    stats = rig.until_counts(done=7)
    assert stats.totals["released"] >= 5
    assert pool.lines("rate_late")
    assert sorted(entry.job for entry in rig.ledger.starts()) == sorted(jobs)
    assert {entry.attempt for entry in rig.ledger.starts()} == {1}


@on_spool
def test_job_that_is_released_before_its_start_uses_none_of_the_rate(rig: Rig) -> None:
    rig.app(APP + BLOCKS)
    rig.enqueue("blocks")
    rig.enqueue_many("rated", [()] * 20)
    rig.start("-c", "10", "--threads")
    assert rig.until_counts(done=21).totals["released"] >= 1


@on_spool
def test_limits_hold_in_sync_workers_and_handler_concurrency_holds_per_worker(rig: Rig) -> None:
    rig.app(APP)
    plain = set(rig.enqueue_many("plain", [()] * 30))
    rig.start(n=4)
    rig.until_counts(done=30)
    assert most_at_once(rig, plain) <= 2
    narrow = set(rig.enqueue_many("narrow", [()] * 20))
    rig.start("-c", "10", "--threads")
    rig.until_counts(done=50)
    per_worker: dict[int, set[str]] = {}
    for entry in rig.ledger.starts():
        if entry.job in narrow:
            per_worker.setdefault(entry.pid, set()).add(entry.job)
    assert all(most_at_once(rig, jobs) <= 2 for jobs in per_worker.values())


def test_open_circuit_saves_attempts_and_does_not_delay_other_keys(rig: Rig) -> None:
    rig.app(APP)
    dead = rig.enqueue_many("posts", [("dead",)] * 40)
    alive = rig.enqueue_many("posts", [("alive",)] * 40)
    pool = rig.start("-c", "10", "--threads")
    rig.until_counts(done=40)
    assert {entry.job for entry in rig.ledger.ends()} == set(alive)
    probes = len(rig.ledger.starts())
    rig.until(lambda: len(rig.ledger.starts()) >= probes + 2, "it is probed")
    runs = len(rig.ledger.starts()) - len(alive)
    [host] = [gate for gate in rig.store.gates("default") if gate.name == "posts:dead"]
    assert host.phase in ("open", "probing")
    # Three failures open the circuit, and each of the worker's ten slots may have had a job by then.
    assert runs <= 3 + 10 + host.failures + (host.phase == "probing")
    rig.store.trip("default", host.name, 3_600_000)
    rig.until(lambda: [gate.waiting for gate in rig.store.gates("default")] == [40], "every job waits")
    assert sum(rig.job(job).attempt for job in dead) == 3
    (rig.folder / "recovered").touch()
    rig.store.trip("default", host.name, 1)
    rig.until_counts(done=80, dead=0)
    assert rig.store.gates("default") == []
    assert pool.stop() == 0


@on_spool
def test_exception_in_a_key_function_is_a_failed_attempt(rig: Rig) -> None:
    rig.app(APP)
    job = rig.enqueue("no_key")
    rig.run_burst("-c", "5", "--threads")
    assert (rig.job(job).state, rig.job(job).errors[0]["kind"]) == (State.DEAD, "ZeroDivisionError")
    assert rig.ledger.starts() == []


@on_spool
def test_permits_of_a_stopped_worker_are_freed(rig: Rig) -> None:
    rig.app(APP)
    jobs = rig.enqueue_many("calls", [("one", 600)] * 3)
    pool = rig.start("-c", "5", "--threads", "--shutdown-timeout", "0s")
    for job in jobs:
        rig.until_started(job)
    rig.store.pause("default")
    pool.stop()
    for job in jobs:
        rig.store.cancel("default", [job])
    assert rig.store.gates("default") == []
    rig.release()
    rig.store.resume("default")
    rig.enqueue_many("calls", [("one", 0.01)] * 9)
    rig.start("-c", "5", "--threads")
    rig.until_counts(done=9, active=0)
