"""Queues on different nodes of a Cluster, and faults of one node."""

import os
import signal
from contextlib import contextmanager

import pytest
from redis.crc import key_slot

from tests.support.rig import freeze
from tests.support.servers import flavours
from tests.support.startup.sitecustomize import PATIENT_S
from tests.support.topology import Cluster
from tests.support.waiting import until


def queues_apart(cluster: Cluster, prefix: str) -> list[str]:
    """A queue on each node."""
    found: dict[int, str] = {}
    for n in range(100):
        found.setdefault(cluster.owner(f"{prefix}:{{q{n}}}:rows").port, f"q{n}")
    assert len(found) == 3
    return list(found.values())


@pytest.fixture(scope="module")
def cluster(starts_processes):
    cluster = Cluster(flavours()[0])
    for node in cluster.nodes:
        node.client.config_set("cluster-node-timeout", 3_600_000)
    yield cluster
    cluster.stop()


@pytest.fixture
def queues(cluster, prefix):
    """A queue that shares its node with the registry of queues, and a queue on another node."""
    registry = cluster.owner(f"{prefix}:queues")
    return sorted(queues_apart(cluster, prefix), key=lambda queue: cluster.owner(queue) is not registry)[:2]


@pytest.fixture(autouse=True)
def slow_node_is_not_down(monkeypatch):
    monkeypatch.setattr("batchq.stores.redis.transport.topology.DISCOVERY_TIMEOUT_S", PATIENT_S)


@contextmanager
def hanging(cluster, queue):
    node = cluster.owner(queue)
    freeze(node.pid)
    try:
        yield f"node 127.0.0.1:{node.port}"
    finally:
        os.kill(node.pid, signal.SIGCONT)


@contextmanager
def killed(cluster, queue):
    node = cluster.owner(queue)
    node.kill()
    try:
        yield f"node 127.0.0.1:{node.port}"
    finally:
        node.start("--cluster-node-timeout", "3600000")
        until(lambda: cluster._is_ok(node), "the node is back")


@contextmanager
def migrating(cluster, queue):
    slot, source = key_slot(queue.encode()), cluster.owner(queue)
    target = next(node for node in cluster.nodes if node is not source)
    target.client.execute_command("CLUSTER", "SETSLOT", slot, "IMPORTING", cluster.id_of(source))
    source.client.execute_command("CLUSTER", "SETSLOT", slot, "MIGRATING", cluster.id_of(target))
    try:
        yield f"slot {slot}"
    finally:
        for node in (source, target):
            node.client.execute_command("CLUSTER", "SETSLOT", slot, "STABLE")
