"""A pool on a Cluster keeps working on its other queues while a node is down and a slot is migrating."""

import pytest

from tests.support.cluster import hanging, killed, migrating, queues_apart
from tests.support.outages import APP
from tests.support.rig import opened
from tests.support.servers import flavours
from tests.support.topology import Cluster

LEASE = ("--shutdown-timeout", "1h", "--lease", "6s", "--socket-timeout", "1s")


@pytest.fixture(scope="module")
def cluster(starts_processes):
    cluster = Cluster(flavours()[0])
    for node in cluster.nodes:
        node.client.config_set("cluster-node-timeout", 3_600_000)
    yield cluster
    cluster.stop()


@pytest.mark.slow_variants("killed")
@pytest.mark.parametrize("failure", [killed, hanging])
def test_other_queues_keep_their_jobs_and_leases(cluster, tmp_path, prefix, failure):
    down, moving, good = queues = queues_apart(cluster, prefix)
    with opened(tmp_path, "redis", cluster.url, prefix) as rig:
        rig.app(APP)
        pool = rig.start("-q", ",".join(queues), *LEASE, n=2, queue=good)
        long_job = rig.enqueue("held", queue=good)
        rig.until_started(long_job)
        delayed = {queue: rig.enqueue("work", queue=queue, delay_ms=3_600_000) for queue in (down, moving)}
        cluster.owner(down).client.save()

        def lease_ends():
            return min(rig.store.leases(good).ends.values())

        with migrating(cluster, moving), failure(cluster, down):
            rig.until(lambda: len(pool.lines("store_unavailable")) >= 2, "both failures are logged")
            before = lease_ends()
            rig.enqueue_many("work", [()] * 20, good)
            rig.enqueue("work", queue=good, delay_ms=100)
            rig.enqueue("fails", queue=good)
            rig.until_counts(good, done=21, dead=1)
            rig.until(lambda: lease_ends() > before, "the leases are renewed")
        rig.until(lambda: len(pool.lines("store_back")) == len(pool.lines("store_unavailable")), "both are back")
        rig.release()
        for queue, job in delayed.items():
            rig.store.expedite(queue, [job])
            rig.until_counts(queue, done=1, active=0)
        assert rig.until_counts(good, done=22, active=0).totals["reaped"] == 0
        assert len(rig.ledger.starts(long_job)) == 1
        with failure(cluster, down):
            assert pool.stop() == 0
