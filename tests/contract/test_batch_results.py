"""A batch's results last until it has ended."""

from batchq import State
from batchq.core.formats.batch import NewBatch
from batchq.job import Completed
from batchq.stores.maintenance import delete_old
from tests.support.operations import Q, a_job, acknowledge_one, register_worker

HOUR_MS = 3_600_000


def complete_next(store):
    acknowledge_one(store, Completed(store.claim(Q, "w1", 1, 0).claims[0], b"1", 1000))


def kept_after(store, clock, ms):
    clock.advance(ms)
    store.promote(Q)
    sum(delete_old(store, Q, dead_keep_ms=HOUR_MS, dead_limit=None))
    return sorted(job.id for job in store.jobs(Q, State.COMPLETED).jobs)


def test_results_stay_until_an_hour_after_their_batch_has_ended(store, clock):
    register_worker(store)
    store.begin(Q, NewBatch("b", "prices"))
    store.enqueue(Q, [a_job("alone"), a_job("first")._replace(batch="b")])
    complete_next(store)
    complete_next(store)
    assert kept_after(store, clock, 3 * HOUR_MS) == ["first"]
    store.enqueue(Q, [a_job("last")._replace(batch="b")])
    store.close_batch(Q, "b")
    assert kept_after(store, clock, 3 * HOUR_MS) == ["first"]
    complete_next(store)
    assert kept_after(store, clock, HOUR_MS - 10_000) == ["first", "last"]
    assert kept_after(store, clock, 20_000) == []
