"""Handlers with `offline=True` run from the fallback spool while Redis is unavailable."""

import os
import signal
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import psutil
import pytest

from batchq import App, ConfigError, StoreUnavailable
from batchq.job import IdempotencyKey, NewJob, Released, new_id, pack_row
from batchq.master.application import describe
from batchq.spool import SpoolStore, drop, inbox
from batchq.spool.inbox_format import address_of
from batchq.stores.fallback.offline import Offline, OfflineSpool
from batchq.stores.redis.store import RedisStore
from tests.support.operations import put, register_worker, take
from tests.support.outages import DURABLE
from tests.support.proxy import Proxy
from tests.support.rig import Pool, Rig
from tests.support.servers import Server
from tests.support.spools import ingest
from tests.support.waiting import let_pass

Serve = Callable[..., Server]
RigOn = Callable[[Server], Rig]

APP = """
@app.job(offline=True, backoff=fixed(0.1))
def runs_offline(seconds=0.0):
    note("S")
    time.sleep(seconds)
    note("E")


@app.job(offline=True, max_attempts=9, backoff=fixed(600))
def fails():
    note("S")
    raise ValueError("no")


@app.job(offline=True)
def held():
    note("S")
    hold()
    note("E")


@app.job
def online():
    note("S")
    note("E")
"""


@pytest.fixture
def outage(serve: Serve, rig_on: RigOn) -> Iterator[tuple[Server, Rig, Pool, App]]:
    """A pool whose server was killed, and a producer."""
    server = serve(*DURABLE)
    rig = rig_on(server)
    rig.app(APP)
    spool = str(rig.folder / "fallback")
    with App(server.url, prefix=rig.prefix, spool=spool, fallback_ephemeral=True, enqueue_timeout=0.2) as app:
        pool = rig.start("--lease", "2s", n=2)
        rig.enqueue("online")
        rig.until_counts(done=1)
        server.kill()
        yield server, rig, pool, app


def release_during_the_stop(rig: Rig, pool: Pool) -> None:
    """Let the held jobs finish once the offline pool has told its workers to stop."""
    rig.until(lambda: pool.lines("stopping"), "the offline pool is stopping")
    os.kill(int(pool.lines("offline")[0].split("pid=")[1].split()[0]), signal.SIGUSR1)
    rig.until(lambda: pool.lines("scoreboard"), "the offline pool has handled a later signal")
    rig.release()


def test_offline_jobs_run_once_during_an_outage_and_other_jobs_wait(outage: tuple[Server, Rig, Pool, App]) -> None:
    """Jobs wait if their handler is not offline, they have a custom id, or they may have reached Redis."""
    server, rig, pool, app = outage
    offline_ids = [app.enqueue("runs_offline").id for _ in range(20)]
    others = [app.enqueue("online").id for _ in range(3)]
    others.append(app.enqueue("runs_offline", job_id="given").id)
    maybe = NewJob(new_id(), pack_row("runs_offline"))
    to = address_of(f"localhost:{server.port}/0 {rig.prefix}")
    drop(rig.folder / "fallback", [("default", maybe)], key=IdempotencyKey("lane", 1), maybe=True, to=to)
    others.append(maybe.id)
    rig.until(lambda: len(rig.ledger.ends()) == 21, "the offline jobs have run")
    assert {entry.job for entry in rig.ledger.ends()} >= set(offline_ids)
    assert inbox.census(rig.folder / "fallback").files == 5
    server.start()
    rig.until_counts(done=6, pending=0, active=0, delayed=0)
    starts = sorted(entry.job for entry in rig.ledger.starts())
    assert len(starts) == len(set(starts)) == 26
    assert set(starts) >= {*offline_ids, *others}
    assert rig.stats().totals["forwarded"] == 5
    rig.until(lambda: len(psutil.Process(pool.pid).children()) == 2, "the offline pool has exited")
    assert pool.stop() == 0


def test_unfinished_offline_jobs_move_to_redis_with_their_attempts(
    outage: tuple[Server, Rig, Pool, App],
) -> None:
    server, rig, pool, app = outage
    failed = app.enqueue("fails").id
    rig.until_started(failed)
    # Keep both workers busy until the pool notices that Redis is back.
    long = [app.enqueue("held").id for _ in range(2)]
    for job in long:
        rig.until_started(job)
    waiting = [app.enqueue("runs_offline", args=[0.01]).id for _ in range(10)]
    server.start()
    release_during_the_stop(rig, pool)
    rig.until_counts(done=11, pending=0, active=0, delayed=1)
    job = rig.job(failed)
    assert (job.attempts, job.attempt, job.errors[0]["error"]) == (1, 1, "no")
    starts = [entry.job for entry in rig.ledger.starts()]
    assert sorted(starts) == sorted(set(starts)), "a job ran twice"
    assert set(starts) >= {*waiting, *long}


def test_killing_the_offline_pool_loses_no_job(outage: tuple[Server, Rig, Pool, App]) -> None:
    server, rig, pool, app = outage
    jobs = [app.enqueue("runs_offline", args=[0.3]).id for _ in range(12)]
    rig.until(lambda: len(rig.ledger.starts()) >= 5, "five jobs have started")
    [line] = rig.until(lambda: pool.lines("offline"), "the offline pool is logged")
    os.kill(int(line.split("pid=")[1].split()[0]), signal.SIGKILL)
    running = len(rig.ledger.starts()) - len(rig.ledger.ends())
    server.start()
    rig.until(lambda: {e.job for e in rig.ledger.ends()} >= set(jobs), "all jobs have run")
    starts = [entry.job for entry in rig.ledger.starts()]
    assert len(starts) - len(set(starts)) <= running + 2
    rig.until_counts(pending=0, active=0, delayed=0)


def test_job_that_may_have_moved_to_redis_does_not_run_offline(serve: Serve, rig_on: RigOn) -> None:
    """A second outage begins before Redis replies to the migration of the offline jobs."""
    server = serve(*DURABLE)
    rig = rig_on(server)
    rig.app(APP)
    migration_requests: list[bytes] = []

    def record_migration(request: bytes, _: int) -> bool:
        migration_requests.extend([request] * (b"ledger-" in request))
        return False

    def start_outage(reply: bytes) -> bool:
        proxy.refusing = True
        return True

    spool = str(rig.folder / "fallback")
    with (
        Proxy(server.port) as proxy,
        App(proxy.url, prefix=rig.prefix, spool=spool, fallback_ephemeral=True, enqueue_timeout=0.2) as app,
    ):
        pool = rig.start("--lease", "2s", n=2, BATCHQ_URL=proxy.url)
        proxy.cut = start_outage
        rig.until(lambda: pool.lines("store_unavailable"), "the outage is logged")
        # Only this first call has an unknown outcome. Later calls are never sent.
        online = app.enqueue("online").id
        # Keep both workers busy until the pool notices that Redis is back.
        long = [app.enqueue("held").id for _ in range(2)]
        for job in long:
            rig.until_started(job)
        waiting = [app.enqueue("runs_offline").id for _ in range(10)]
        rig.until(lambda: inbox.census(spool).files == 1, "the jobs are in the offline spool")
        proxy.hold(record_migration)
        enqueued = b"*1\r\n$2\r\nok\r\n"
        proxy.cut = lambda reply: (
            proxy.refusing or (bool(migration_requests) and reply.endswith(enqueued) and start_outage(reply))
        )
        proxy.refusing = False
        release_during_the_stop(rig, pool)
        rig.until(lambda: proxy.refusing, "the reply to the migration is lost")
        rig.until(lambda: len(pool.lines("offline")) == 2, "the offline pool has restarted")
        # Give the offline pool time to run the jobs by mistake.
        let_pass(1.5)
        proxy.cut, proxy.refusing = None, False
        rig.until_counts(done=11, pending=0, active=0, delayed=0)
        starts = [entry.job for entry in rig.ledger.starts()]
        assert sorted(starts) == sorted([online, *long, *waiting])
        rig.until(lambda: pool.lines("offline_returned"), "the spool is emptied")
        outages = len(pool.lines("store_unavailable"))
        proxy.cut = start_outage
        rig.until(lambda: len(pool.lines("store_unavailable")) > outages, "the next outage is logged")
        app.enqueue("online")
        rig.until_started(app.enqueue("runs_offline").id)


def test_file_moves_offline_only_if_all_its_jobs_can_run_in_this_pool(
    redis_server: Server, prefix: str, tmp_path: Path
) -> None:
    store = RedisStore(redis_server.url, prefix=prefix)
    app = App("memory:")
    app.job(name="runs_offline", offline=True)(lambda: None)
    app.job(name="online")(lambda: None)
    path, to = tmp_path / "spool", address_of(store.destination)
    offline_spool = OfflineSpool(str(path), store, describe(app).offline_handlers, ["default"])

    def a_job(name: str = "runs_offline", **row: object) -> NewJob:
        return NewJob(new_id(), pack_row(name, **row))  # type: ignore[arg-type]

    drop(path, [("default", a_job()), ("default", a_job("online"))], to=to)
    drop(path, [("other", a_job())], to=to)
    drop(path, [("default", a_job(keep_ms=1000))], to=to)
    drop(path, [("default", a_job())], to=address_of("elsewhere"))
    drop(path, [("default", a_job())])
    assert offline_spool.fill() == 0
    assert not offline_spool.exists
    drop(path, [("default", a_job()), ("default", a_job())], to=to)
    assert offline_spool.fill() == 1
    assert inbox.census(path).files == 5
    assert inbox.census(offline_spool.path) == inbox.Census(1, 2, 0)
    spool = SpoolStore(offline_spool.path)
    assert ingest(spool).jobs == 2
    spool.close()
    store.close()


def test_offline_handler_cannot_store_a_result() -> None:
    with pytest.raises(ConfigError, match="offline: results can only be stored on the server"):
        App("memory:").job(name="runs_offline", offline=True, result=True)(lambda: None)


def test_job_with_a_bytes_argument_may_run_offline(store, spool):
    job = App("memory:").call("work").build_deferred((b"data",), {}).jobs[0]
    drop(spool, [("default", job)], to=address_of(store.destination))
    assert OfflineSpool(str(spool), store, ["work"], ["default"]).fill() == 1


def test_job_that_a_killed_offline_pool_held_moves_to_redis_later(store, spool, monkeypatch):
    monkeypatch.setattr("batchq.stores.fallback.offline._RETRY_S", 0)
    offline_spool = OfflineSpool(str(spool), store, ["send"], ["mail"])
    offline = Offline(offline_spool, store, None)
    with closing(SpoolStore(offline_spool.path)) as local:
        put(local, "held")
        [claim] = take(local, register_worker(local, lease_ms=600_000))
        offline.drive(None)
        assert (offline.returned, offline.may_return_jobs()) == (0, False)
        local.acknowledge("mail", "w1", [Released(claim)])
    offline.drive(None)
    assert store.stats("mail").counts["pending"] == 1


def test_outage_during_a_move_keeps_only_queues_with_waiting_jobs_paused(store, spool, monkeypatch):
    def fail(calls):
        raise StoreUnavailable("down")

    monkeypatch.setattr(store, "enqueue_calls", fail)
    offline_spool = OfflineSpool(str(spool), store, ["send"], ["mail", "empty"])
    with closing(SpoolStore(offline_spool.path)) as local:
        put(local, "doubtful")
        local.cancel("empty", put(local, "gone", queue="empty"))
        with pytest.raises(StoreUnavailable):
            Offline(offline_spool, store, None).drive(None)
        assert [local.stats(queue).paused for queue in ("mail", "empty")] == [True, False]
