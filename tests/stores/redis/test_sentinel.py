"""Sentinel: the primary fails while a pool works, also to a replica that is behind; and urls of several sentinels."""

from __future__ import annotations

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
def watched(flavour: str) -> Iterator[Watched]:
    made = Watched(flavour)
    yield made
    made.stop()


@pytest.fixture
def rig(watched: Watched, tmp_path: object, prefix: str) -> Iterator[Rig]:
    with opened(tmp_path, "redis", watched.url, prefix) as made:  # type: ignore[arg-type]
        made.app(APP)
        yield made


def jobs_for(rig: Rig, count: int, seconds: float) -> list[str]:
    return rig.enqueue_many("work", [(seconds,)] * count)


@pytest.mark.slow
@pytest.mark.timeout(120)
def test_primary_that_fails_under_load_is_followed(watched: Watched, rig: Rig) -> None:
    """kill -9 with a replica that is in step: the pool goes on there, and each job runs."""
    pool = rig.start("--lease", "5s", n=3)
    ids = jobs_for(rig, 300, 0.01)
    rig.until(lambda: len(rig.ledger.ends()) >= 50, "50 jobs ran")
    watched.primary.kill()
    watched.detect_failures()
    watched.until_promoted()
    rig.until(lambda: pool.lines("store_back"), "the pool is at the new primary")
    rig.until_counts(pending=0, active=0, delayed=0)
    starts = [entry.job for entry in rig.ledger.starts()]
    lost, again = len(set(ids) - set(starts)), len(starts) - len(set(starts))
    # What was acknowledged in the last instants and not yet copied may be gone or run again.
    assert lost == 0, "they were all enqueued long before"
    assert again <= 3 * 2, again
    assert len(pool.lines("store_unavailable")) == len(pool.lines("store_back")) == 1
    assert not pool.lines("worker_died")
    later = rig.enqueue("work")
    rig.until(lambda: rig.ledger.ends(later), "new jobs run")


@pytest.mark.slow
@pytest.mark.timeout(120)
def test_failover_to_a_replica_that_is_behind_loses_what_redis_lost_and_no_more(watched: Watched, rig: Rig) -> None:
    """100 enqueues and some hundred outcomes were acknowledged and not copied: the first are gone, the others run
    again; nobody hangs, and no claim of the new primary is taken for a stale one."""
    pool = rig.start("--lease", "5s", n=3)
    kept = jobs_for(rig, 200, 0.005)
    rig.until(lambda: len(rig.ledger.ends()) >= 20, "20 jobs ran")
    watched.cut_replica()
    gone = jobs_for(rig, 100, 0.0)
    rig.until(lambda: set(gone) <= {entry.job for entry in rig.ledger.ends()}, "all have run once")
    behind = len(rig.ledger.ends())
    more = jobs_for(rig, 100, 0.2)
    rig.until(lambda: {entry.job for entry in rig.ledger.starts()} & set(more), "one of them runs")
    watched.primary.kill()
    watched.detect_failures()
    watched.until_promoted()
    rig.until(lambda: pool.lines("store_back"), "the pool is at the new primary")
    rig.until_counts(pending=0, active=0, delayed=0)
    starts = [entry.job for entry in rig.ledger.starts()]
    lost, again = set(kept + gone + more) - set(starts), len(starts) - len(set(starts))
    print(f"behind {behind}: lost {len(lost)}, run again {again}")
    # Of those that were enqueued before the cut none is lost; the others are known to nobody.
    assert lost <= set(more)
    assert len(lost) > 50
    assert 0 < again <= 200
    # Refused are only outcomes of claims that the new primary never heard of: at most one batch a worker.
    assert len(pool.lines("fenced")) <= 3
    assert not pool.lines("worker_died")
    later = rig.enqueue("work")
    rig.until(lambda: rig.ledger.ends(later), "new jobs run")
    assert len(pool.workers()) == 3


def test_sentinels_that_are_gone_are_passed_by_and_a_demoted_primary_is_not_used(
    watched: Watched, single_attempt: Callable[..., RedisStore], prefix: str
) -> None:
    """The first sentinel of the url does not answer; a server that is called the primary and is none is refused."""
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
def test_wrong_urls_of_sentinels_are_refused(url: str) -> None:
    """The name of the primary is a part of them."""
    with pytest.raises(ConfigError, match="url: expected"):
        connector_for(url, socket_timeout_s=1)


def test_same_sentinels_are_one_place_in_whatever_order() -> None:
    """Spooled jobs wait for a place: it must not depend on who wrote the url."""
    places = {
        connector_for(f"redis+sentinel://u:secret@{hosts}/main/2", socket_timeout_s=1).place
        for hosts in ("a:1,b:2,c:26379", "c,b:2,a:1")
    }
    assert places == {"a:1,b:2,c:26379/main"}
