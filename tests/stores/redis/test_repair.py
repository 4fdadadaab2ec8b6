"""What a repair restores, and what it must leave alone."""

import pytest

from batchq.core.formats.batch import NewBatch
from batchq.core.formats.states import State
from batchq.job import Completed
from tests.contract.policies import with_policy
from tests.support.operations import Q, a_job, acknowledge_one, active, listed, put, register_worker, take


@pytest.fixture
def client(redis_server):
    return redis_server.client


@pytest.fixture
def key(prefix):
    return lambda name: f"{prefix}:{{{Q}}}:{name}"


def test_counters_of_batched_jobs_and_of_cancellation_requests_are_rebuilt(store, client, key):
    store.begin(Q, NewBatch("letters"))
    put(store, *(a_job(job_id, batch="letters") for job_id in "abc"))
    register_worker(store)
    take(store, want=2)
    store.cancel(Q, ["a"])
    client.hset(key("meta"), mapping={"marks": "x", "batched": "x"})
    assert store.damaged_counters(Q, repair=True) == ["marks", "batched"]
    assert client.hmget(key("meta"), "marks", "batched") == [b"1", b"3"]


def test_orphan_with_a_cancellation_request_is_cancelled(store, client, key):
    register_worker(store)
    active(store, "a")
    store.cancel(Q, ["a"])
    client.delete(key("leases"))
    assert store.orphans(Q, repair=True) == ["a"]
    assert store.get(Q, "a") is None
    assert store.stats(Q).totals["cancelled"] == 1


def test_job_that_waits_in_a_group_is_no_orphan(store):
    put(store, with_policy(a_job("a"), group="red"))
    assert store.orphans(Q) == []


@pytest.mark.parametrize("lost_keys", [["delayed"], ["delayed", "version"]])
def test_restored_job_keeps_its_place_in_its_sequence(store, client, key, lost_keys):
    put(store, *(with_policy(a_job(job_id), sequence="s") for job_id in "ab"))
    client.delete(*map(key, lost_keys))
    assert store.orphans(Q, repair=True) == ["b"]
    register_worker(store)
    [first] = take(store, want=2)
    acknowledge_one(store, Completed(first))
    assert (first.id, listed(store, State.PENDING)) == ("a", ["b"])


def test_job_that_becomes_pending_during_the_search_is_not_restored_twice(store, client, key, monkeypatch):
    put(store, "a")
    client.delete(key("pending"))
    before_the_script(store, monkeypatch, lambda: client.rpush(key("pending"), "a"))
    assert store.orphans(Q, repair=True) == []
    assert listed(store, State.PENDING) == ["a"]


def test_job_that_a_new_worker_claims_during_the_search_is_not_restored(store, client, key, monkeypatch):
    def replace_the_worker():
        store.seal(Q, "w1")
        store.reap(Q, "w1")
        client.rpush(key("pending"), "a")
        take(store, register_worker(store, "w2"))

    put(store, "a")
    register_worker(store)
    client.delete(key("pending"))
    before_the_script(store, monkeypatch, replace_the_worker)
    assert store.orphans(Q, repair=True) == []
    assert (listed(store, State.ACTIVE), listed(store, State.PENDING)) == (["a"], [])


def before_the_script(store, monkeypatch, action):
    """Run the action between the search for candidates and the script that checks them."""
    run = store._run_with_workers

    def act_and_run(script, *args):
        if script == "repair/orphans":
            action()
        return run(script, *args)

    monkeypatch.setattr(store, "_run_with_workers", act_and_run)
