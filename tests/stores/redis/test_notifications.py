"""A claim removes the notifications of a queue that it empties, and no wake-up is lost.

No worker waits in these tests, so each is like one that is about to: a queue with work must have a notification.
"""

from contextlib import ExitStack
from random import Random

import pytest

from batchq import App
from batchq.core.storage.gates import LimiterSpec
from batchq.job import Completed
from batchq.stores.redis.scripts import Keys
from tests.contract.admissions import claim_and_admit
from tests.stores.redis.random_host import QUEUES, Host
from tests.support.operations import Q, put, register_worker, take
from tests.support.seeds import asked_seeds, limits_each_seed, time_limit
from tests.support.servers import flavours
from tests.support.topology import Watched
from tests.support.waiting import until

CALLS_PER_QUEUE = 150


@pytest.fixture
def new_host(prefix):
    def new(url, name):
        host = Host(url, prefix, name)
        exits.callback(host.app.close)
        return host

    with ExitStack() as exits:
        yield new


def check_random_calls(client, prefix, hosts):
    for seed in asked_seeds("0"):
        with time_limit(seed):
            for queue in QUEUES:
                check_queue(client, Keys(prefix), queue, hosts, seed)


def check_queue(client, keys, queue, hosts, seed):
    rng = Random(f"{seed} {queue}")
    wake, dead_calls = keys.of(queue, "wake"), keys.of(queue, "dead_calls")
    ready = [keys.of(queue, name) for name in ("pending", "prioritized", "turns")]
    for number in range(CALLS_PER_QUEUE):
        # A worker that is notified of `on_dead` calls stays until they have run, so it passes nothing on.
        is_notified = rng.random() < 0.3 and not client.exists(dead_calls) and client.lpop(wake)
        name = rng.choice(hosts).call(queue, None if is_notified else rng.getrandbits(32))
        if client.exists(dead_calls, *ready):
            assert client.exists(wake), f"seed {seed}: call {number} ({name}) left {queue} without a notification"


@pytest.mark.parametrize("want", [1, 5])
@pytest.mark.parametrize("options", [{}, {"priority": 5}, {"group": "g"}], ids=["plain", "priority", "group"])
def test_claim_of_the_last_job_removes_the_notifications(redis_server, prefix, options, want):
    wake = Keys(prefix).of("mail", "wake")
    with App(redis_server.url, prefix=prefix, fallback=False) as app:
        register_worker(app.store, queue="mail")
        for _ in range(10):
            app.enqueue("work", queue="mail", **options)
        assert len(take(app.store, want=9, queue="mail")) == 9
        assert redis_server.client.exists(wake)
        assert len(take(app.store, want=want, queue="mail")) == 1
        assert not redis_server.client.exists(wake)


@pytest.mark.gate
@limits_each_seed
def test_no_wakeup_is_lost(redis_server, prefix, new_host):
    check_random_calls(redis_server.client, prefix, [new_host(redis_server.url, f"w{n}") for n in range(3)])


@pytest.mark.slow
@pytest.mark.process
@limits_each_seed
@pytest.mark.parametrize("flavour", flavours())
def test_no_wakeup_is_lost_across_a_sentinel_failover(request, flavour, prefix, new_host):
    watched = Watched(flavour)
    request.addfinalizer(watched.stop)
    hosts = [new_host(watched.url, f"w{n}") for n in range(3)]
    check_random_calls(watched.primary.client, prefix, hosts)
    watched.primary.client.set("last write", 1)
    until(lambda: watched.replica.client.exists("last write"), "the replica has every write")
    watched.detect_failures()
    watched.primary.kill()
    watched.until_promoted()
    check_random_calls(watched.replica.client, prefix, hosts)


@pytest.mark.parametrize(("want", "notifications"), [(0, 1), (1, 1), (2, 0)])
def test_woken_jobs_are_announced_unless_the_same_exchange_claims_them(redis_server, prefix, want, notifications):
    """A worker that is waiting would take the notification before the claim could remove it."""
    client = redis_server.client
    with App(redis_server.url, prefix=prefix, fallback=False) as app:
        register_worker(app.store)
        put(app.store, *"abcd")
        outcomes = [Completed(claim) for claim in claim_and_admit(app.store, LimiterSpec("two", limit=2))]
        # The first call loads the script, so that it cannot run after the claim.
        app.store.exchange(Q, "w1", [Completed(outcomes[0].claim._replace(token=99))], 0, 2)
        client.delete(Keys(prefix).of(Q, "wake"))
        before = pushes(client)
        assert len(app.store.exchange(Q, "w1", outcomes, want, 0).claimed.claims) == want
        assert pushes(client) - before == notifications


def pushes(client):
    return client.info("commandstats")["cmdstat_rpush"]["calls"]
