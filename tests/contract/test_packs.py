"""A batch counts a pack as its rows, however the pack ends."""

import pytest

from batchq.core.formats.batch import NewBatch, pack_id, pack_result
from batchq.core.formats.record import callback_start
from batchq.core.formats.states import ResultCode, State
from batchq.job import Buried, Completed, Released, pack_row
from tests.support.operations import Q, a_job, acknowledge_one, an_error, batch_stats, put, register_worker, take

BATCH = "import-0a"
PACK = pack_id(BATCH, 0, 10)


@pytest.fixture
def claim(store):
    store.begin(Q, NewBatch(BATCH, "", callback_start(pack_row("report"), BATCH, "")))
    put(store, a_job(PACK, batch=BATCH))
    store.close_batch(Q, BATCH)
    register_worker(store)
    return take(store, want=1)[0]


def counts(store):
    """Return the total, and the pending, completed, dead and cancelled rows."""
    stats = batch_stats(store, BATCH)
    return stats.total, stats.pending, stats.completed, stats.dead, stats.cancelled


def test_rows_that_leave_a_pack_count_once_and_delay_the_callback(store, claim):
    rows = [a_job(f"{PACK}.{index}", batch=BATCH, given=True) for index in (3, 7)]
    for _ in range(2):
        store.enqueue(Q, rows, accepted=True)
    acknowledge_one(store, Completed(claim, pack_result(enqueued=2, cancelled=0)))
    assert counts(store) == (10, 2, 8, 0, 0)
    assert store.get(Q, f"{BATCH}.complete") is None
    good, bad = take(store, want=2)
    acknowledge_one(store, Completed(good))
    acknowledge_one(store, Buried(bad, "buried", an_error()))
    assert counts(store) == (10, 0, 9, 1, 0)
    assert store.get(Q, f"{BATCH}.complete").args[0]["total"] == 10


def test_dead_pack_can_be_requeued_and_completed(store, claim):
    acknowledge_one(store, Buried(claim, "crashed", an_error()))
    assert counts(store) == (10, 0, 0, 10, 0)
    store.requeue(Q, [PACK])
    assert counts(store) == (10, 10, 0, 0, 0)
    [again] = [one for one in take(store, want=2) if one.id == PACK]
    assert acknowledge_one(store, Completed(claim)) is ResultCode.STALE
    acknowledge_one(store, Completed(again))
    assert counts(store) == (10, 0, 10, 0, 0)


def test_cancelled_running_pack_keeps_its_completed_rows(store, claim):
    store.cancel(Q, [PACK])
    acknowledge_one(store, Completed(claim, pack_result(enqueued=0, cancelled=6)))
    assert counts(store) == (10, 0, 4, 0, 6)


@pytest.mark.parametrize("action", ["cancel", "purge"])
def test_removed_pack_counts_all_its_rows_as_cancelled(store, claim, action):
    acknowledge_one(store, Released(claim))
    if action == "cancel":
        store.cancel(Q, [PACK])
    else:
        store.purge(Q, State.PENDING, [PACK])
    assert counts(store) == (10, 0, 0, 0, 10)
