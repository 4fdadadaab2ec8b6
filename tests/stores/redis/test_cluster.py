"""Stores, pools and features on Redis Cluster."""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from batchq import App, ConfigError
from batchq.core.storage.store import RetentionPeriods
from batchq.errors import QueueUnavailable
from batchq.spool import inbox
from batchq.stores.fallback.forward import RedisDrain
from batchq.stores.redis.store import RedisStore
from batchq.stores.redis.transport.connect import connector_for
from tests.support.cluster import queues_apart
from tests.support.drive import check, drive
from tests.support.outages import APP, documented_rights
from tests.support.rig import Rig, opened
from tests.support.servers import free_port
from tests.support.snippets import NO_POLLING, NO_POLLING_FLAGS
from tests.support.spools import a_job
from tests.support.topology import Cluster
from tests.support.waiting import DEADLINE_S, until

RigOn = Callable[[Cluster], Rig]


@pytest.fixture(scope="module")
def clusters(starts_processes) -> Iterator[dict[str, Cluster]]:
    """One cluster per server flavour, started on first use."""
    started: dict[str, Cluster] = {}
    yield started
    for cluster in started.values():
        cluster.stop()


@pytest.fixture
def cluster(clusters: dict[str, Cluster], flavour: str) -> Cluster:
    """A shared cluster. Tests must not stop its nodes."""
    if flavour not in clusters:
        clusters[flavour] = Cluster(flavour)
    return clusters[flavour]


@contextmanager
def pool_on(cluster: Cluster, folder: Path, prefix: str) -> Iterator[Rig]:
    with opened(folder, "redis", cluster.url, prefix) as rig:
        rig.app(APP)
        yield rig


@contextmanager
def producing(rig: Rig, url: str, **settings: object) -> Iterator[list[str]]:
    """Enqueue jobs in a thread while the block runs, and yield the list of their ids."""
    ids: list[str] = []
    done = threading.Event()

    def produce() -> None:
        spool = str(rig.folder / "fallback")
        with App(url, prefix=rig.prefix, spool=spool, fallback_ephemeral=True, **settings) as app:
            while not done.is_set():
                ids.append(app.enqueue("work").id)
                time.sleep(0.02)
            # Later calls and the pool forward any spooled jobs.

    producer = threading.Thread(target=produce)
    producer.start()
    try:
        yield ids
    finally:
        done.set()
        producer.join(DEADLINE_S)


def test_every_store_operation_works_on_a_cluster(cluster: Cluster, prefix: str) -> None:
    store = RedisStore(cluster.url, prefix=prefix, patience_s=None)
    drive(store)
    check(store, "a cluster")
    assert store.queues() == ["mail", "ticks"]
    store.publish("m1", {"id": "m1"}, 60_000)
    store.publish("m2", {"id": "m2"}, 60_000)
    assert {one["id"] for one in store.masters()} == {"m1", "m2"}
    store.close()


def test_documented_acl_is_sufficient_on_a_cluster(cluster: Cluster) -> None:
    for node in cluster.nodes:
        node.client.execute_command("ACL", "SETUSER", "batchq", *documented_rights(), "+cluster|slots", "+asking")
    store = RedisStore(cluster.url.replace("://", "://batchq:change-me@"), prefix="bq")
    drive(store)
    check(store, "a cluster with minimal permissions")
    store.close()
    for node in cluster.nodes:
        node.client.flushall()


def test_idle_pool_wakes_for_queues_on_every_node(cluster: Cluster, tmp_path: Path, prefix: str) -> None:
    """A single blocking command cannot wait on several nodes."""
    queues = queues_apart(cluster, prefix)
    with pool_on(cluster, tmp_path, prefix) as rig:
        rig.app(APP + NO_POLLING)
        rig.start("-q", ",".join(queues), *NO_POLLING_FLAGS, n=2, queue=queues[-1])
        for done, delay_ms in enumerate((0, 0, 100), 1):
            for queue in queues:
                rig.enqueue("work", queue=queue, delay_ms=delay_ms)
                rig.until_counts(queue, done=done)


def until_refused(cluster: Cluster) -> None:
    """Wait until a call gets TRYAGAIN from the migrating slot."""

    def refusals() -> int:
        found = [node.client.info("errorstats").get("errorstat_TRYAGAIN", {"count": 0}) for node in cluster.nodes]
        return sum(one["count"] for one in found)

    before = refusals()
    until(lambda: refusals() > before, "a call gets TRYAGAIN")


def test_slot_migration_under_load_loses_and_duplicates_no_job(cluster: Cluster, tmp_path: Path, prefix: str) -> None:
    key = f"{prefix}:{{default}}:rows"
    with pool_on(cluster, tmp_path, prefix) as rig:
        pool = rig.start(n=2)
        owner = cluster.owner(key)
        other = next(node for node in cluster.nodes if node is not owner)
        with producing(rig, cluster.url) as ids:
            for to in (other, owner):
                seen = len(ids) + 30
                rig.until(lambda seen=seen: len(ids) >= seen, "jobs are enqueued")
                cluster.move(key, to, lambda: until_refused(cluster))
        rig.until(lambda: len(rig.ledger.ends()) >= len(ids), "all jobs have run")
        rig.until_counts(done=len(ids), pending=0, active=0)
        assert sorted(entry.job for entry in rig.ledger.starts()) == sorted(ids)
        assert rig.stats().totals["fenced"] == 0
        assert not pool.lines("worker_died")
        errors = {name for node in cluster.nodes for name in node.client.info("errorstats")}
        assert {"errorstat_MOVED", "errorstat_ASK", "errorstat_TRYAGAIN"} <= errors, errors


@pytest.mark.slow
def test_pool_follows_a_cluster_failover_under_load(flavour: str, tmp_path: Path, prefix: str) -> None:
    cluster = Cluster(flavour, replicas=1)
    try:
        with pool_on(cluster, tmp_path, prefix) as rig:
            pool = rig.start("--lease", "5s", n=2)
            with producing(rig, cluster.url, enqueue_timeout=0.2) as ids:
                rig.until(lambda: len(rig.ledger.ends()) >= 50, "jobs ran")
                cluster.owner(f"{prefix}:{{default}}:rows").kill()
                rig.until(lambda: not inbox_is_empty(rig), "a job is spooled")
                rig.until(lambda: pool.lines("store_unavailable"), "the outage is logged")
                rig.until(lambda: pool.lines("store_back"), "the recovery is logged")
            rig.until(lambda: inbox_is_empty(rig), "the spool is empty")
            last = rig.enqueue("work")
            rig.until(lambda: rig.ledger.ends(last), "new jobs run")
            rig.until_counts(pending=0, active=0, delayed=0)
            starts = [entry.job for entry in rig.ledger.starts()]
            lost = set(ids) - set(starts)
            duplicates = len(starts) - len(set(starts))
            # Replication is asynchronous, so the last jobs before the kill may be lost or run twice.
            assert len(lost) <= 10, lost
            assert duplicates <= 10
            assert len(pool.lines("store_unavailable")) == len(pool.lines("store_back"))
    finally:
        cluster.stop()


def inbox_is_empty(rig: Rig) -> bool:
    return inbox.census(rig.folder / "fallback").files == 0


def test_unreachable_seed_node_is_skipped(cluster: Cluster, prefix: str) -> None:
    store = RedisStore(f"redis+cluster://127.0.0.1:{free_port()},127.0.0.1:{cluster.nodes[0].port}", prefix=prefix)
    assert store.queues() == []
    store.close()


@pytest.mark.process
def test_files_for_a_dead_node_do_not_stop_the_others(flavour: str, spool: Path) -> None:
    cluster = Cluster(flavour)
    try:
        for node in cluster.nodes:
            node.client.config_set("cluster-require-full-coverage", "no")
        store = RedisStore(cluster.url, prefix="c", patience_s=2.0)
        queues = queues_apart(cluster, "c")
        # Choose the node with the list of queues, which no other queue may depend on.
        dead = cluster.owner("c:queues")
        for queue in queues:
            inbox.drop(spool, [(queue, a_job())])
        alive = [queue for queue in queues if cluster.owner(f"c:{{{queue}}}:rows") is not dead]
        store.ping()
        dead.kill()
        drain = RedisDrain(store, spool, RetentionPeriods())
        assert drain.run() == (2, 2, 0)
        assert [store.stats(queue).counts["pending"] for queue in alive] == [1, 1]
        assert drain.waiting() == 1
        assert isinstance(drain.blocked_by, QueueUnavailable)
    finally:
        cluster.stop()


def test_invalid_cluster_urls_are_rejected() -> None:
    for url in ("redis+cluster://h:1/3", "redis+cluster://", "redis+cluster://h:port"):
        with pytest.raises(ConfigError, match="url: expected"):
            connector_for(url, socket_timeout_s=1)


def test_plain_url_follows_redirects(cluster: Cluster, prefix: str) -> None:
    """The destination of spooled files must not change when the server turns out to be a cluster."""
    for index, node in enumerate(cluster.nodes):
        store = RedisStore(node.url, prefix=f"{prefix}{index}")
        destination = store.destination
        drive(store)
        check(store, "a cluster behind a plain URL")
        assert store.destination == destination
        store.close()


def test_pool_works_behind_a_plain_url(cluster: Cluster, tmp_path: Path, prefix: str) -> None:
    queues = queues_apart(cluster, prefix)
    with pool_on(cluster, tmp_path, prefix) as rig:
        rig.app(APP + NO_POLLING)
        rig.start("-q", ",".join(queues), *NO_POLLING_FLAGS, n=1, queue=queues[-1], BATCHQ_URL=cluster.nodes[0].url)
        for queue in queues:
            rig.enqueue("work", queue=queue)
            rig.until_counts(queue, done=1)
