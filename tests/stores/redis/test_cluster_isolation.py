"""A failed cluster node or a migrating slot makes only its own queues unavailable."""

from contextlib import closing, suppress

import pytest

from batchq import App, log
from batchq.core.storage.store import OutagePolicy
from batchq.errors import QueueUnavailable, StoreError
from batchq.features.workflows.forwarder import forward
from batchq.job import Completed, NewJob, pack_row, random_name
from batchq.spool import inbox
from batchq.stores.redis.store import RedisStore
from batchq.stores.redis.transport.link import Link
from tests.support.cluster import cluster as cluster
from tests.support.cluster import hanging, killed, migrating
from tests.support.cluster import queues as queues
from tests.support.cluster import slow_node_is_not_down as slow_node_is_not_down
from tests.support.timeouts import retry_once, set_timeout
from tests.support.waiting import until

POLICIES = {
    "master": OutagePolicy(retry=False),
    "worker": OutagePolicy(retry_until=lambda: False, isolate_queues=True),
    "producer": OutagePolicy(fail_fast=True),
}


@pytest.fixture
def events(monkeypatch):
    names = []
    monkeypatch.setattr(log, "event", lambda level, name, **fields: names.append(name))
    return names


def enqueue(store, queue):
    with suppress(QueueUnavailable):
        return store.enqueue(queue, [NewJob(random_name(), pack_row("send"))])


@pytest.mark.slow_variants("migrating-worker|hanging-producer")
@pytest.mark.parametrize(
    ("failure", "caller"),
    [(hanging, "worker"), (killed, "master"), (migrating, "worker"), (migrating, "producer"), (hanging, "producer")],
)
def test_failure_affects_only_its_queue(cluster, queues, prefix, events, failure, caller, monkeypatch):
    bad, good = queues
    retry_once(monkeypatch)
    with closing(RedisStore(cluster.url, prefix=prefix)) as store:
        store.set_outage_policy(POLICIES[caller])
        assert enqueue(store, bad)
        with failure(cluster, bad) as part:
            with monkeypatch.context() as patch:
                if failure is hanging:
                    patch.setattr(Link, "_time_left", lambda link: 0.1 if link.where in part else 30)
                with pytest.raises(QueueUnavailable) as caught:
                    store.promote(bad)
            assert caught.value.part == part
            attempts = []
            ready = Link._ready
            monkeypatch.setattr(Link, "_ready", lambda link: attempts.append(link.where) or ready(link))
            for _ in range(20):
                assert not enqueue(store, bad)
                assert enqueue(store, good)
            assert part.removeprefix("node ") not in attempts
            assert store.outage.since is None
            assert events == ["store_unavailable"]
        until(lambda: enqueue(store, bad), "the queue is back")
        assert events == ["store_unavailable", "store_back"]
        assert store.stats(good).counts["pending"] == 20


def test_slot_migration_does_not_use_up_connections_or_idempotency_keys(cluster, queues, prefix):
    def connections():
        return sum(node.client.info("stats")["total_connections_received"] for node in cluster.nodes)

    bad, good = queues
    with closing(RedisStore(cluster.url, prefix=prefix)) as store:
        store.set_outage_policy(POLICIES["worker"])
        enqueue(store, bad)
        with migrating(cluster, bad):
            before = connections()
            for _ in range(20):
                assert not enqueue(store, bad)
                assert enqueue(store, good)
            assert connections() - before <= 2
    assert len(cluster.owner(good).client.keys(f"{prefix}:{{{good}}}:mark:*")) == 1


def test_workflow_with_a_step_on_an_unavailable_queue_does_not_hold_up_others(cluster, queues, prefix):
    bad, good = queues
    with App(cluster.url, prefix=prefix, fallback=False) as app:
        store = app.store
        app.enqueue("work", queue=bad)
        for queue in (bad, good):
            with app.workflow() as flow:
                first = flow.add(app.call("first").options(queue=good))
                flow.add(app.call("second").options(queue=queue)).after(first)
        store.register(good, "worker", 60_000)
        store.acknowledge(good, "worker", [Completed(claim) for claim in store.claim(good, "worker", 2, 0).claims])
        store.set_outage_policy(POLICIES["master"])
        with migrating(cluster, bad), pytest.raises(StoreError, match="TRYAGAIN"):
            list(forward(store, good))
        assert store.stats(good).counts["pending"] == 1


def test_producer_spools_only_the_jobs_of_the_failed_node(cluster, queues, prefix, spool, events):
    """The healthy queue is first used while the registry of queues is unreachable."""
    bad, good = queues
    with App(cluster.url, prefix=prefix, spool=spool, fallback_ephemeral=True) as app:
        app.enqueue("work", queue=bad)
        with hanging(cluster, bad):
            set_timeout(app, 0.3)
            app.enqueue("work", queue=bad)
            set_timeout(app, 30)
            for _ in range(5):
                app.enqueue("work", queue=good)
                app.enqueue("work", queue=bad)
            assert app.store.stats(good).counts["pending"] == 5
            assert inbox.census(spool).files == 6
            assert [name for name in events if name.startswith("store_")] == ["store_unavailable"]
