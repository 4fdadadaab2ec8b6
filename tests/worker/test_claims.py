"""Claims: lost replies, missing job data, pauses, connection limits, and parents that wait for their children."""

import random
import time
from collections.abc import Callable

import pytest

from tests.support.pool_commands import call, key, server_of, stays
from tests.support.pools import on_spool
from tests.support.proxy import Proxy
from tests.support.rig import Rig
from tests.support.servers import Server
from tests.support.snippets import NO_POLLING, NO_POLLING_FLAGS

Serve = Callable[..., Server]
RigOn = Callable[[Server], Rig]

APP = """
@app.job(queue="children", result=True)
def child():
    return 1


@app.job(max_attempts=1)
def parent():
    note("S")
    ref = app.enqueue("child", queue="children", result=True)
    try:
        ref.result(timeout=0.6)
    finally:
        note("E")


@app.job
def work(seconds=0.0):
    note("S")
    time.sleep(seconds)
    note("E")


@app.job(max_attempts=5, backoff=fixed(0.3))
def fails_first():
    note("S")
    while not os.path.exists("proceed"):
        time.sleep(0.01)
    if current_job().attempt == 1:
        raise ValueError("first")
    note("E")


@app.job(max_attempts=1)
def fails():
    raise ValueError("no")
"""


@pytest.mark.parametrize("size", [40, pytest.param(400, marks=pytest.mark.slow)])
def test_lost_replies_and_restarts_lose_no_job(redis_rig: Rig, size: int) -> None:
    redis_rig.app(APP)
    rng = random.Random(size)
    ids = redis_rig.enqueue_many("work", [(0.002,)] * size)
    with Proxy(int(redis_rig.url.rsplit(":", 1)[1].split("/")[0])) as proxy:
        # Long replies carry claimed jobs, so drop those more often.
        proxy.cut = lambda frame: rng.random() < (0.3 if len(frame) > 150 else 0.1)
        for _ in range(2):
            pool = redis_rig.start("--lease", "2s", n=2, ready=False, BATCHQ_URL=proxy.url)
            seen = redis_rig.stats().totals["completed"]
            redis_rig.until(
                lambda seen=seen: redis_rig.stats().totals["completed"] >= min(size, seen + size // 4),  # type: ignore[misc]
                "some are done",
            )
            redis_rig.until(lambda pool=pool: pool.lines("started"), "the pool has started")  # type: ignore[misc]
            assert pool.stop() in (0, 1)
        # The last pool is not restarted, so it must find the jobs of its lost replies itself.
        ids += redis_rig.enqueue_many("work", [(0.002,)] * 40)
        lost: list[int] = []

        def cut(frame: bytes) -> bool:
            if len(frame) > 150 and len(lost) < 3:
                lost.append(len(frame))
                return True
            return False

        proxy.cut = cut
        redis_rig.start("--lease", "2s", n=2, ready=False, BATCHQ_URL=proxy.url)
        stats = redis_rig.until_counts(done=len(ids), pending=0, delayed=0, active=0)
    assert len(lost) == 3
    assert stats.totals["dead"] == 0
    assert {entry.job for entry in redis_rig.ledger.ends()} == set(ids)


def test_ids_without_job_data_are_dropped_and_do_not_block_other_jobs(redis_rig: Rig) -> None:
    rig = redis_rig
    rig.app(APP)
    failing = rig.enqueue_many("fails", [()] * 30)
    rig.run_burst(n=2)
    waiting = rig.enqueue_many("work", [()] * 100)
    delayed = rig.enqueue_many("work", [()] * 100, delay_ms=1)
    client, rows = server_of(rig), key(rig, "rows")
    gone = [*waiting[::3], *delayed[::3], *failing[::3]]
    client.hdel(rows, *gone)
    client.rpush(key(rig, "pending"), *(f"never-{n}" for n in range(10)))
    client.zadd(key(rig, "delayed"), {f"later-{n}": 4096 * n + 1 for n in range(10)})
    client.zadd(key(rig, "dead"), {f"dead-{n}": rig.store.now_ms() for n in range(10)})
    # These are old enough for the master's sweep to remove them.
    client.zadd(key(rig, "dead"), {f"old-{n}": n for n in range(150)})
    pool = rig.start(n=2)
    left = len(waiting) + len(delayed) - len(waiting[::3]) - len(delayed[::3])
    rig.until(lambda: client.zcard(key(rig, "delayed")) == client.llen(key(rig, "pending")) == 0, "all are gone")
    rig.until(lambda: rig.store.stats("default").totals["completed"] == left, "the others are done")
    assert {entry.job for entry in rig.ledger.ends()} == {*waiting, *delayed} - set(gone)
    assert rig.store.stats("default").totals["dropped"] >= len(waiting[::3]) + len(delayed[::3]) + 20
    assert all(sum(job in line for line in pool.log().splitlines()) <= 2 for job in gone)
    rig.until(lambda: client.zcard(key(rig, "dead")) == len(failing) + 10, "the old ones are gone")
    shown = call(rig, "jobs", "--state", "dead", "--limit", "0", "--json").lines
    assert sum(one["reason"] == "row lost" for one in shown) == len(failing[::3]) + 10
    again = call(rig, "requeue", "--all", "--yes", "--json").ended(0).json
    assert again == {"requeued": len(failing) - len(failing[::3]), "gone": len(failing[::3]) + 10}
    rig.until(lambda: client.zcard(key(rig, "dead")) == again["requeued"], "they failed again, once each")
    rig.until_started(rig.enqueue("work"))
    assert pool.stop() == 0


def test_no_job_starts_between_pause_and_resume(rig: Rig) -> None:
    rig.app(APP)
    rig.start(n=4)
    running = rig.enqueue_many("fails_first", [()] * 4)
    for job in running:
        rig.until_started(job)
    call(rig, "pause", "default").ended(0)
    paused = time.monotonic_ns()
    (rig.folder / "proceed").touch()
    ids = rig.enqueue_many("work", [()] * 50) + rig.enqueue_many("work", [()] * 50, delay_ms=200)
    rig.until_counts(active=0)
    rig.until(lambda: rig.stats().counts["pending"] == 104, "the delayed and retried jobs are due")
    stays(lambda: rig.stats().counts["active"] == 0, "nothing runs", 0.4)
    resumed = time.monotonic_ns()
    call(rig, "resume", "default").ended(0)
    rig.until_counts(done=104)
    assert not [entry for entry in rig.ledger.starts() if paused < entry.at_ns < resumed]
    assert {entry.job for entry in rig.ledger.ends()} == {*ids, *running}


@on_spool
def test_parents_waiting_for_children_do_not_deadlock_the_pool(rig: Rig) -> None:
    rig.app(APP)
    parents = rig.enqueue_many("parent", [()] * 4)
    pool = rig.start("-q", "default", "-q", "children", n=2)
    rig.until(lambda: sum(rig.stats().totals[name] for name in ("completed", "dead")) == len(parents), "all ended")
    rig.until_counts("children", pending=0, active=0)
    assert rig.stats("children").totals["enqueued"] == len(parents)
    probe = rig.enqueue("work")
    rig.until_started(probe)
    assert pool.stop() == 0


@pytest.mark.slow
def test_pool_uses_few_connections_and_survives_maxclients(serve: Serve, rig_on: RigOn) -> None:
    server = serve("--maxclients", "30")
    rig = rig_on(server)
    queues = [f"q{n}" for n in range(10)]
    for queue in queues:
        rig.enqueue_many("work", [()] * 120, queue)
    args = [arg for queue in queues for arg in ("-q", queue)]
    pool = rig.start(*args, "--max-jobs", "100", n=4, queue="q0")
    client = server_of(rig)
    most = 0

    def drained() -> bool:
        nonlocal most
        most = max(most, len(client.client_list()))
        return all(rig.store.stats(queue).totals["completed"] >= 120 for queue in queues)

    rig.until(drained, "all are done")
    # Two per process, including a replacement worker, and the test's own connections.
    assert most <= (4 + 1 + 1) * 2 + 4 + 2
    # Filling the free slots would not do, because a recycled worker may free another at any time.
    client.config_set("maxclients", 1)
    assert "max number of clients" in call(rig, "status").ended(4).err
    client.config_set("maxclients", 30)
    rig.until_started(rig.enqueue("work", queue="q3"))
    assert pool.process.poll() is None
    assert pool.stop() == 0


def test_connections_that_the_server_closes_when_idle_are_reopened_silently(serve: Serve, rig_on: RigOn) -> None:
    server = serve("--timeout", "1", "--tcp-keepalive", "0")
    rig = rig_on(server)
    rig.app(APP + NO_POLLING)
    pool = rig.start(*NO_POLLING_FLAGS, n=2)
    before = pool.log()
    rig.until(lambda: sum("b" not in one["flags"] for one in server.client.client_list()) == 1, "all are closed")
    # Redis can close a long BLPOP as idle before it has sent the reply. Only polling finds the job then.
    server.client.config_set("timeout", 0)
    rig.enqueue("work", delay_ms=10)
    rig.until_counts(done=1)
    assert pool.log() == before
