"""The lease of a batch: `renew_batch`, `abandon`, and the sweep that deletes a batch whose lease has ended."""

import pytest

from batchq.core.batch import NewBatch
from batchq.core.states import ResultCode
from batchq.errors import ConfigError
from batchq.job import Completed
from batchq.stores.maintenance import sweep
from tests.support.operations import DAY_MS, OUTCOMES, Q, a_job, acknowledge_one, put, register_worker, take

LEASE_MS = 600_000


def test_lease_can_be_renewed_until_it_ends(store, clock):
    store.begin(Q, NewBatch("b", lease_ms=LEASE_MS))
    for _ in range(2):
        clock.advance(0.7 * LEASE_MS)
        assert store.promote(Q).abandoned == ()
        assert store.renew_batch(Q, "b", LEASE_MS) is ResultCode.OK
    clock.advance(LEASE_MS)
    assert store.renew_batch(Q, "b", LEASE_MS) is ResultCode.UNKNOWN
    assert store.promote(Q).abandoned == ("b",)


def test_batch_without_a_lease_is_not_abandoned(store):
    store.begin(Q, NewBatch("b"))
    assert store.renew_batch(Q, "b", LEASE_MS) is ResultCode.UNKNOWN
    assert store.abandon(Q, "b") == []
    assert store.batch(Q, "b") is not None


def test_sweep_deletes_jobs_in_every_state_and_then_the_batch(store, clock):
    store.begin(Q, NewBatch("b", lease_ms=LEASE_MS))
    store.begin(Q, NewBatch("b2", lease_ms=DAY_MS))
    put(store, *(a_job(f"b.{n}", batch="b") for n in range(4)), a_job("b.4", batch="b", delay_ms=DAY_MS))
    put(store, "b.other", a_job("b2.0", batch="b2"))
    register_worker(store)
    completed, dead, running = take(store, want=3)
    acknowledge_one(store, Completed(completed, b"1", DAY_MS))
    acknowledge_one(store, OUTCOMES["bury"](dead))
    clock.advance(LEASE_MS)

    sweep(store, Q, on_dead=False)
    assert store.abandon(Q, "b") == [running.id]
    assert store.get(Q, running.id).cancel

    acknowledge_one(store, Completed(running, b"1", DAY_MS))
    sweep(store, Q, on_dead=False)
    assert store.stats(Q).counts == {"pending": 2, "delayed": 0, "active": 0, "completed": 0, "dead": 0}
    assert [batch.id for batch in store.batches(Q)] == ["b2"]
    assert store.promote(Q).abandoned == ()
    with pytest.raises(ConfigError, match="not open"):
        store.enqueue(Q, [a_job("b.5", batch="b")])
