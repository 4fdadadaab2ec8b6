"""With enqueue_confirm, every accepted job survives failovers, planned and by kill, on Sentinel and Cluster."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
import redis

from batchq import App, StoreUnavailable
from batchq.core.storage.store import RetentionPeriods
from batchq.stores.fallback.forward import RedisDrain
from tests.support.topology import Cluster, Replicated
from tests.support.waiting import DEADLINE_S, until

PENDING = "bq:{default}:pending"
#: A failover includes several of the servers' own timeouts.
FAILOVER_S = 2 * DEADLINE_S


def ignoring_refusals(condition):
    """Servers disconnect their clients and refuse commands while they change roles."""

    def attempt():
        with suppress(redis.RedisError):
            return condition()

    return attempt


def primary_of(nodes):
    """Return the primary if all the other nodes are in sync with it."""
    infos = {node: node.client.info("replication") for node in nodes}
    for node, info in infos.items():
        following = [i for i in infos.values() if i.get("master_port") == node.port and i["master_link_status"] == "up"]
        if info["role"] == "master" and len(following) == len(nodes) - 1:
            return node
    return None


class OnSentinel:
    """Has two replicas, so the one that is not promoted could confirm writes to the old primary."""

    def __init__(self, flavour):
        self.servers = Replicated(flavour, replicas=2)
        self.nodes = self.servers.nodes

    def is_stable(self, primary):
        return self.servers.sentinels_agree_on(primary)

    def switch(self, replica):
        # Producers ask the first sentinel, which learns of this failover late.
        return self.servers.sentinels[-1].client.execute_command("SENTINEL", "FAILOVER", "main")

    def restart(self, node, primary):
        node.start("--replicaof", "127.0.0.1", str(primary.port))


class OnCluster:
    def __init__(self, flavour):
        self.servers = Cluster(flavour, replicas=1)
        self.nodes = self.servers.nodes[self.servers.nodes.index(self.servers.owner(PENDING)) :: 3]

    def is_stable(self, primary):
        replica = f"slave {self.servers.id_of(primary)}".encode()
        views = [node.client.execute_command("CLUSTER", "NODES") for node in self.servers.nodes]
        return all(replica in view and b"fail" not in view for view in views)

    def switch(self, replica):
        return replica.client.execute_command("CLUSTER", "FAILOVER")

    def restart(self, node, primary):
        node.start()


@pytest.fixture(params=[OnSentinel, OnCluster])
def topology(request, flavour, starts_processes):
    made = request.param(flavour)
    yield made
    made.servers.stop()


def stable_primary(topology):
    return until(
        ignoring_refusals(lambda: (p := primary_of(topology.nodes)) and topology.is_stable(p) and p),
        "one primary",
        FAILOVER_S,
    )


def fail_over(topology, refs, *, kill):
    stable_primary(topology)
    before = len(refs)
    until(lambda: sum(not ref.spooled for ref in refs[before:]) >= 20, "enqueues are confirmed")
    old = stable_primary(topology)
    others = [node for node in topology.nodes if node is not old]

    def promoted():
        return next((node for node in others if node.client.info("replication")["role"] == "master"), None)

    if kill:
        # Replication over loopback has almost no lag. Cut it, so that the primary dies with writes of its own.
        old.client.execute_command("ACL", "SETUSER", "default", "-psync", "-sync")
        old.client.execute_command("CLIENT", "KILL", "TYPE", "replica")
        before = len(refs)
        until(lambda: len(refs) >= before + 5, "more jobs are accepted")
        old.kill()
        topology.restart(old, until(ignoring_refusals(promoted), "a replica is promoted", FAILOVER_S))
    else:
        until(ignoring_refusals(lambda: promoted() or topology.switch(others[0])), "the failover starts", FAILOVER_S)
        until(ignoring_refusals(promoted), "a replica is promoted", FAILOVER_S)


@pytest.mark.process
def test_replica_that_is_down_is_not_waited_for(flavour, request):
    topology = OnSentinel(flavour)
    request.addfinalizer(topology.servers.stop)
    stable_primary(topology)
    topology.nodes[-1].kill()
    sentinel = topology.servers.sentinels[0].client
    until(lambda: any(one["is_sdown"] for one in sentinel.sentinel_slaves("main")), "the replica is seen as down")
    with App(topology.servers.url, fallback=None, enqueue_confirm="replicas:1") as app:
        app.enqueue("work")
    assert topology.nodes[1].client.llen(PENDING) == 1


@pytest.mark.parametrize(
    "failovers", [pytest.param(2, marks=pytest.mark.process), pytest.param(20, marks=pytest.mark.chaos)]
)
def test_no_accepted_job_is_lost(topology, failovers, spool):
    refs, stop = [], threading.Event()
    settings = {"fallback_ephemeral": True, "enqueue_confirm": "replicas:1", "enqueue_timeout": 1}
    with (
        App(topology.servers.url, spool=spool, **settings) as app,
        App(topology.servers.url, spool=spool, **settings) as reader,
    ):

        def can_read():
            with suppress(StoreUnavailable):
                return all(reader.get(ref.id) for ref in [one for one in refs if not one.spooled][:3])

        def mostly_read():
            """Enqueue only until a job is spooled, so that no write of this app can end its outage."""
            has_spooled = False
            while not stop.wait(0.1):
                can_read()
                if not has_spooled:
                    refs.append(ref := reader.enqueue("work"))
                    has_spooled = ref.spooled

        def produce():
            while not stop.wait(0.03):
                refs.append(app.enqueue("work"))

        with ThreadPoolExecutor() as threads:
            producers = [threads.submit(work) for work in (produce, produce, mostly_read)]
            try:
                for number in range(failovers):
                    fail_over(topology, refs, kill=number % 2 == 1)
                stable_primary(topology)
                until(can_read, "the reader has recovered")
            finally:
                stop.set()
                for producer in producers:
                    producer.result()

    with App(topology.servers.url, fallback=None, enqueue_confirm="replicas:1") as app:
        forwarder = RedisDrain(app.store, spool, RetentionPeriods())
        until(lambda: not forwarder.run().files and not forwarder.waiting(), "the spool is empty", 120)

    stored = [job_id.decode() for job_id in stable_primary(topology).client.lrange(PENDING, 0, -1)]
    accepted = {ref.id for ref in refs}
    print(f"accepted={len(refs)} spooled={sum(ref.spooled for ref in refs)} lost={len(accepted - set(stored))}")
    assert not accepted - set(stored)
    assert len(stored) == len(refs)
