"""A pool recovers when Redis restarts, is flushed, becomes a replica, is busy or hangs."""

import os
import signal
import threading
from collections.abc import Callable
from contextlib import closing

import pytest
import redis

from batchq.errors import StoreUnavailable
from batchq.job import NewJob, new_id, pack_row
from batchq.stores.redis.store import RedisStore
from tests.support.outages import DURABLE
from tests.support.rig import Rig, freeze
from tests.support.servers import Server, free_port
from tests.support.waiting import DEADLINE_S

Serve = Callable[..., Server]
RigOn = Callable[[Server], Rig]


def check_outage_logged_once(rig: Rig) -> None:
    """Check that the pool logged one outage and one recovery, and no dead worker or fenced job."""
    [pool] = rig.pools
    rig.until(lambda: pool.lines("store_back"), "the end of the outage is logged")
    assert len(pool.lines("store_unavailable")) == len(pool.lines("store_back")) == 1, pool.log()
    assert not pool.lines("worker_died"), pool.log()
    assert not pool.lines("fenced"), pool.log()


def test_each_job_runs_once_when_redis_is_killed_under_load(serve: Serve, rig_on: RigOn) -> None:
    server = serve(*DURABLE)
    rig = rig_on(server)
    ids = rig.enqueue_many("work", [(0.002,)] * 300)
    rig.start(n=2, ready=False)
    for done in (50, 150):
        rig.until(lambda done=done: len(rig.ledger.ends()) >= done, f"{done} jobs ran")
        server.kill()
        server.start()
    rig.until_counts(done=300, pending=0, active=0)
    assert sorted(entry.job for entry in rig.ledger.starts()) == sorted(ids)
    stats = rig.stats()
    assert (stats.totals["fenced"], stats.totals["dead"], stats.totals["lost"]) == (0, 0, 0)
    assert not rig.pools[0].lines("worker_died")


def test_job_that_finishes_during_an_outage_is_acknowledged_afterwards(serve: Serve, rig_on: RigOn) -> None:
    server = serve(*DURABLE)
    rig = rig_on(server)
    rig.start(n=3)
    job = rig.enqueue("held")
    rig.until_started(job)
    server.kill()
    rig.until(lambda: rig.pools[0].lines("store_unavailable"), "the outage is logged")
    rig.release()
    rig.until(lambda: rig.ledger.ends(job), "the job has ended")
    server.start()
    rig.until_counts(done=1, active=0)
    assert len(rig.ledger.starts(job)) == 1
    check_outage_logged_once(rig)


def test_pool_runs_new_jobs_after_flushall(serve: Serve, rig_on: RigOn) -> None:
    server = serve()
    rig = rig_on(server)
    pool = rig.start(n=2)
    for job in [rig.enqueue("held") for _ in range(2)]:
        rig.until_started(job)
    server.client.flushall()
    rig.release()
    ids = rig.enqueue_many("work", [()] * 20)
    rig.until_counts(done=20, active=0)
    assert {entry.job for entry in rig.ledger.ends()} >= set(ids)
    assert not pool.lines("worker_died")


def test_demotion_to_a_replica_is_one_outage_although_reads_succeed(
    serve: Serve, rig_on: RigOn, single_attempt: Callable[..., RedisStore]
) -> None:
    server = serve()
    rig = rig_on(server)
    pool = rig.start(n=2)
    job = rig.enqueue("held")
    rig.until_started(job)
    server.client.replicaof("127.0.0.1", free_port())
    rig.until(lambda: pool.lines("store_unavailable"), "the outage is logged")
    producer = single_attempt(server.url, prefix=rig.prefix)
    with closing(producer), pytest.raises(StoreUnavailable, match="READONLY"):
        producer.enqueue("default", [NewJob(new_id(), pack_row("work"))])
    rig.release()
    rig.until(lambda: rig.ledger.ends(job), "the job has ended")
    server.client.replicaof("NO", "ONE")
    rig.until_counts(done=1, active=0)
    later = rig.enqueue("work")
    rig.until_counts(done=2, active=0)
    assert len(rig.ledger.starts(job)) == len(rig.ledger.starts(later)) == 1
    check_outage_logged_once(rig)


def test_pool_waits_while_redis_loads_its_data(serve: Serve, rig_on: RigOn) -> None:
    server = serve(*DURABLE)
    rig = rig_on(server)
    rig.start(n=2)
    rig.enqueue_many("work", [(0.001,)] * 100)
    rig.until_counts(done=100)
    # While loading, Redis serves its clients once every 1024 commands.
    with server.client.pipeline(transaction=False) as pipe:
        for n in range(8000):
            pipe.set(f"ballast:{n}", "")
        pipe.execute()
    ids = rig.enqueue_many("work", [()] * 5, delay_ms=10)
    server.kill()
    rig.until(lambda: rig.pools[0].lines("store_unavailable"), "the outage is logged")
    server.start("--key-load-delay", "100")
    rig.until_counts(done=105, active=0)
    assert {entry.job for entry in rig.ledger.ends()} >= set(ids)
    loading_errors = server.client.info("errorstats").get("errorstat_LOADING")
    assert loading_errors, "no client got a LOADING reply"
    check_outage_logged_once(rig)


def test_pool_waits_while_redis_is_busy_with_a_script(serve: Serve, rig_on: RigOn) -> None:
    server = serve("--busy-reply-threshold", "50")
    rig = rig_on(server)
    pool = rig.start(n=2)
    job = rig.enqueue("held")
    rig.until_started(job)

    def loop() -> None:
        with pytest.raises(redis.ResponseError):
            redis.Redis.from_url(server.url, socket_timeout=None).eval("while true do end", 0)

    script = threading.Thread(target=loop)
    script.start()
    rig.until(lambda: pool.lines("store_unavailable"), "the outage is logged")
    rig.release()
    rig.until(lambda: rig.ledger.ends(job), "the job has ended")
    server.client.script_kill()
    script.join(DEADLINE_S)
    rig.until_counts(done=1, active=0)
    assert len(rig.ledger.starts(job)) == 1
    check_outage_logged_once(rig)


def test_requests_executed_late_by_a_hung_server_duplicate_no_job(serve: Serve, rig_on: RigOn) -> None:
    server = serve()
    rig = rig_on(server)
    pool = rig.start("--socket-timeout", "300ms", n=3)
    ids = rig.enqueue_many("work", [(0.01,)] * 100)
    rig.until(lambda: len(rig.ledger.ends()) >= 20, "20 jobs ran")
    freeze(server.pid)
    try:
        rig.until(lambda: pool.lines("store_unavailable"), "the outage is logged")
        producer = RedisStore(server.url, prefix=rig.prefix, patience_s=0.3)
        with pytest.raises(StoreUnavailable) as caught:
            producer.enqueue("default", [NewJob(new_id(), pack_row("work"))])
        assert caught.value.maybe is False, "the connection was not even made"
        producer.close()
    finally:
        os.kill(server.pid, signal.SIGCONT)
    rig.until_counts(done=100, active=0, pending=0)
    assert sorted(entry.job for entry in rig.ledger.starts()) == sorted(ids)
    assert rig.stats().totals["fenced"] == 0
    rig.until(lambda: pool.lines("store_back"), "the end of the outage is logged")
    assert not pool.lines("worker_died")


def test_pool_that_never_reached_its_store_stops_at_once(serve, rig_on):
    server = serve()
    rig = rig_on(server)
    server.kill()
    pool = rig.start("--shutdown-timeout", "1h", n=2, ready=False)
    rig.until(lambda: len(pool.workers()) == 2, "the workers are forked")
    assert pool.stop() == 0
    assert not pool.lines("not_given_back")
    server.start()
