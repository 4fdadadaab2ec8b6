"""The scripts cope with indexes and counters that are damaged, or that an older release has left behind."""

import pytest

from batchq.core.formats.batch import NewBatch
from batchq.core.formats.states import ResultCode, State
from batchq.core.formats.steps import NewSteps, pack_entry
from batchq.core.storage.gates import LimiterSpec
from batchq.core.storage.overrides import Override
from batchq.errors import ConfigError
from batchq.job import Buried, Completed, Released
from tests.contract.admissions import acknowledge, claim_and_admit, ids, limiter_state
from tests.contract.failures import error_with_traceback, fail
from tests.contract.policies import offer, with_policy
from tests.support.operations import (
    DAY_MS,
    Q,
    a_job,
    active,
    an_error,
    listed,
    put,
    read,
    register_worker,
    take,
)
from tests.support.servers import flavours

pytestmark = pytest.mark.parametrize("backend", flavours(), indirect=True)

LOCK = LimiterSpec("lock", limit=1)


@pytest.fixture
def store(backend):
    store = backend.open()
    register_worker(store)
    return store


@pytest.fixture
def client(backend, servers):
    return servers.get(backend.kind).client


@pytest.fixture
def key(backend, store):
    return lambda name: f"{backend.opened[store]}:{{{Q}}}:{name}"


def test_slot_of_a_damaged_permit_is_freed(store, client, key):
    put(store, *"ab")
    [running] = claim_and_admit(store, LOCK)
    client.hset(key("passes"), "a", "x")
    acknowledge(store, Completed(running))
    assert ids(claim_and_admit(store, LOCK)) == ["b"]


def test_line_that_has_lost_its_jobs_loses_its_turn(store, client, key):
    put(store, "a")
    [running] = claim_and_admit(store, LOCK)
    put(store, a_job("urgent", priority=5), "plain")
    claim_and_admit(store, LOCK)
    client.zrem(key("waiters"), *(one for one in client.zrange(key("waiters"), 0, -1) if one.endswith(b"urgent")))
    acknowledge(store, Completed(running))
    assert listed(store, State.PENDING) == ["plain"]
    assert not client.exists(key("line_turns"))


def test_line_that_was_stored_as_a_limiter_wakes_no_job(store, client, key):
    """Release 0.3.0 takes a line for a limiter."""
    put(store, "other")
    claim_and_admit(store, LimiterSpec("roomy", limit=9))
    put(store, *(a_job(job_id, priority=5) for job_id in "ab"))
    claim_and_admit(store, LOCK)
    [line] = client.hkeys(key("line_turns"))
    client.hset(key("gates"), line, client.hget(key("gates"), "roomy"))
    client.zadd(key("visits"), {line: 0})
    store.promote(Q)
    assert listed(store, State.PENDING) == []


def test_woken_jobs_behind_the_backlog_move_ahead_in_their_order(store, clock, client, key):
    """Releases up to 0.8.0 put them there."""
    put(store, "x", "y", "second", "last")
    store.acknowledge(Q, "w1", [Completed(claim) for claim in claim_and_admit(store, LOCK._replace(limit=2))])
    put(store, "backlog")
    assert client.zrem(key("prioritized"), "second", "last") == 2
    client.rpush(key("pending"), "last", "second")
    clock.advance(5_001)
    store.promote(Q)
    assert listed(store, State.PENDING) == ["second", "last", "backlog"]


def test_damaged_entry_of_a_rate_is_ignored(store, client, key):
    tokens = LimiterSpec("tokens", rate=100, period_ms=60_000, cost=60)
    put(store, "a")
    claim_and_admit(store, tokens)
    client.zadd(key("passed"), {"tokens\2x": 0})
    put(store, "b")
    assert claim_and_admit(store, tokens) == []
    assert client.zscore(key("passed"), "tokens\2x") is None
    assert limiter_state(store, "tokens").waiting == 1


@pytest.mark.parametrize("value", ["{", "7"])
def test_override_replaces_a_damaged_summary_of_the_overrides(store, client, key, value):
    client.hset(key("meta"), "overridden", value)
    store.override(Q, "api", Override(limit=3), "api")
    put(store, "a")
    assert store.claim(Q, "w1", 1, 0).overridden == set(Override(limit=3).tags("api", "api"))


def test_unique_key_of_an_ended_job_is_free(store, client, key):
    put(store, with_policy(a_job("a"), unique="k"))
    index = client.hgetall(key("unique"))
    acknowledge(store, Completed(*take(store), b"1", DAY_MS))
    client.hset(key("unique"), mapping=index)
    assert offer(store, with_policy(a_job("b"), unique="k")) == "b"


def test_dead_job_with_a_damaged_token_runs_after_a_requeue(store, client, key):
    acknowledge(store, Buried(active(store, "a"), "buried", an_error()))
    client.hset(key("attempts"), "a", "x")
    store.requeue(Q, ["a"])
    [claim] = take(store)
    assert (claim.attempt, claim.damage) == (1, "")


def test_journal_with_a_damaged_length_is_deleted_without_visiting_every_position(store, client, key):
    claim = active(store, "a")
    store.append_steps(Q, "a", NewSteps("w1", claim.token, [pack_entry("step", b"1", name="x")]))
    client.hset(key("checkpoints"), "a length", 480_000)
    acknowledge(store, Released(claim))
    before = client.info("commandstats")["cmdstat_hdel"]["calls"]
    store.cancel(Q, ["a"])
    assert client.info("commandstats")["cmdstat_hdel"]["calls"] - before < 100
    assert not client.exists(key("checkpoints"))


def test_shared_traceback_is_kept_while_a_total_is_damaged(store, client, key):
    fail(store, [active(store, "a")], [error_with_traceback(1, "x")])
    errors = read(store, "a").errors
    client.hset(key("meta"), "enqueued", "x")
    store.promote(Q)
    assert read(store, "a").errors == errors
    client.hset(key("meta"), "enqueued", 1)


def test_history_of_which_only_the_total_is_left_starts_again(store, client, key):
    client.zadd(key("run_sizes"), {"": -(10**9)})
    client.hset(key("runs"), "left behind", "x")
    assert not store.monitor().trim_runs(Q)
    assert not client.exists(key("runs"), key("run_sizes"))


def test_damaged_batch_takes_no_jobs(store, client, key):
    store.begin(Q, NewBatch("b"))
    client.hset(key("batches"), "b", "x")
    with pytest.raises(ConfigError, match=r"batch b .* is damaged"):
        put(store, a_job("a", batch="b"))
    assert store.get(Q, "a") is None


def test_abandoned_batch_is_deleted_after_an_older_release_has_deleted_its_job(store, client, key):
    assert store.begin(Q, NewBatch("b", lease_ms=1000)) is ResultCode.OK
    put(store, a_job("b.0", batch="b"))
    store.cancel(Q, ["b.0"])
    client.zadd(key("leased_jobs"), {"b.0": 0})
    assert store.abandon(Q, "b") == []
    assert (store.batch(Q, "b"), client.exists(key("leased_jobs"))) == (None, 0)
