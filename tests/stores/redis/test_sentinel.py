"""Redis Sentinel failovers and URLs."""

from collections.abc import Callable, Iterator

import pytest

from batchq import ConfigError, StoreUnavailable
from batchq.job import NewJob, new_id, pack_row
from batchq.stores.redis.store import RedisStore
from batchq.stores.redis.transport.connect import connector_for
from tests.support.outages import APP
from tests.support.rig import Rig, opened
from tests.support.servers import free_port
from tests.support.topology import Watched


@pytest.fixture
def watched(flavour: str, starts_processes: None) -> Iterator[Watched]:
    made = Watched(flavour)
    yield made
    made.stop()


@pytest.fixture
def rig(watched: Watched, tmp_path: object, prefix: str) -> Iterator[Rig]:
    with opened(tmp_path, "redis", watched.url, prefix) as made:  # type: ignore[arg-type]
        made.app(APP)
        yield made


def enqueue_work(rig: Rig, count: int, seconds: float) -> list[str]:
    return rig.enqueue_many("work", [(seconds,)] * count)


@pytest.mark.slow
def test_pool_follows_a_sentinel_failover_under_load(watched: Watched, rig: Rig) -> None:
    pool = rig.start("--lease", "5s", n=3)
    ids = enqueue_work(rig, 300, 0.01)
    rig.until(lambda: len(rig.ledger.ends()) >= 50, "50 jobs ran")
    watched.primary.kill()
    watched.detect_failures()
    watched.until_promoted()
    rig.until(lambda: pool.lines("store_back"), "the pool is at the new primary")
    rig.until_counts(pending=0, active=0, delayed=0)
    starts = [entry.job for entry in rig.ledger.starts()]
    lost, duplicates = len(set(ids) - set(starts)), len(starts) - len(set(starts))
    # Jobs whose last acknowledgements were not replicated may run again.
    assert lost == 0, "every enqueue was replicated long before the kill"
    assert duplicates <= 3 * 2, duplicates
    assert len(pool.lines("store_unavailable")) == len(pool.lines("store_back")) == 1
    assert not pool.lines("worker_died")
    later = rig.enqueue("work")
    rig.until(lambda: rig.ledger.ends(later), "new jobs run")


@pytest.mark.slow
def test_busy_pool_finds_work_in_its_other_queues_after_a_failover(watched, rig):
    ids = [job for queue in ("default", "a") for job in rig.enqueue_many("work", [(0.03,)] * 100, queue)]
    rig.until(lambda: watched.replica.client.exists(f"{rig.prefix}:{{a}}:rows"), "the replica has the jobs")
    pool = rig.start("--lease", "5s", "-q", "default,a,b,c", n=3)
    rig.until(lambda: len(rig.ledger.ends()) >= 20, "20 jobs ran")
    watched.primary.kill()
    watched.detect_failures()
    watched.until_promoted()
    rig.until(lambda: pool.lines("store_back"), "the pool is at the new primary")
    ids += [rig.enqueue("work", queue=queue) for queue in "bc"]
    for queue in ("default", "a", "b", "c"):
        rig.until_counts(queue, pending=0, active=0, delayed=0)
    assert {entry.job for entry in rig.ledger.ends()} == set(ids)
    assert not pool.lines("worker_died")


@pytest.mark.slow
def test_failover_to_a_lagging_replica_loses_only_unreplicated_writes(watched: Watched, rig: Rig) -> None:
    """Jobs whose enqueue was not replicated are lost. Jobs whose acknowledgement was not replicated run again."""
    pool = rig.start("--lease", "5s", n=3)
    kept = enqueue_work(rig, 200, 0.005)
    rig.until(lambda: len(rig.ledger.ends()) >= 20, "20 jobs ran")
    watched.cut_replica()
    unreplicated = enqueue_work(rig, 100, 0.0)
    rig.until(lambda: set(unreplicated) <= {entry.job for entry in rig.ledger.ends()}, "the unreplicated jobs have run")
    behind = len(rig.ledger.ends())
    more = enqueue_work(rig, 100, 0.2)
    rig.until(lambda: {entry.job for entry in rig.ledger.starts()} & set(more), "one of the last jobs has started")
    watched.primary.kill()
    watched.detect_failures()
    watched.until_promoted()
    rig.until(lambda: pool.lines("store_back"), "the pool is at the new primary")
    rig.until_counts(pending=0, active=0, delayed=0)
    starts = [entry.job for entry in rig.ledger.starts()]
    lost, duplicates = set(kept + unreplicated + more) - set(starts), len(starts) - len(set(starts))
    print(f"behind {behind}: lost {len(lost)}, run again {duplicates}")
    # Only jobs that were enqueued after replication stopped can be lost.
    assert lost <= set(more)
    assert len(lost) > 50
    assert 0 < duplicates <= 200
    # Only claims that the new primary never saw are fenced: at most one prefetch per worker.
    assert len(pool.lines("fenced")) <= 3
    assert not pool.lines("worker_died")
    later = rig.enqueue("work")
    rig.until(lambda: rig.ledger.ends(later), "new jobs run")
    assert len(pool.workers()) == 3


def test_unreachable_sentinel_is_skipped_and_a_demoted_primary_is_refused(
    watched: Watched, single_attempt: Callable[..., RedisStore], prefix: str
) -> None:
    alive = ",".join(f"127.0.0.1:{one.port}" for one in watched.sentinels)
    store = single_attempt(f"redis+sentinel://127.0.0.1:{free_port()},{alive}/main", prefix=prefix)
    store.enqueue("mail", [NewJob(new_id(), pack_row("work"))])
    assert watched.primary.client.exists(f"{prefix}:{{mail}}:rows")
    for sentinel in watched.sentinels:
        sentinel.client.execute_command("SENTINEL", "REMOVE", "main")
        sentinel.client.execute_command("SENTINEL", "MONITOR", "main", "127.0.0.1", watched.primary.port, 3)
    watched.primary.client.replicaof("127.0.0.1", watched.replica.port)
    watched.primary.client.client_kill_filter(_type="normal", skipme=True)
    with pytest.raises(StoreUnavailable, match=r"no primary|READONLY"):
        store.enqueue("mail", [NewJob(new_id(), pack_row("work"))])
    store.close()


@pytest.mark.parametrize("url", ["redis+sentinel://h:1", "redis+sentinel://h:1,/main", "redis+sentinel://h/main/x"])
def test_invalid_sentinel_urls_are_rejected(url: str) -> None:
    with pytest.raises(ConfigError, match="url: expected"):
        connector_for(url, socket_timeout_s=1)


def test_order_of_sentinels_does_not_change_the_fallback_address() -> None:
    addresses = {
        connector_for(f"redis+sentinel://u:secret@{hosts}/main/2", socket_timeout_s=1).place
        for hosts in ("a:1,b:2,c:26379", "c,b:2,a:1")
    }
    assert addresses == {"a:1,b:2,c:26379/main"}
