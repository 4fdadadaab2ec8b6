"""The counts of a batch, and the callbacks that are enqueued when it ends."""

import pytest

from batchq.core.formats.batch import NewBatch
from batchq.core.formats.record import callback_start
from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.store import Store
from batchq.errors import ConfigError
from batchq.job import Buried, Claim, Completed, Lost, Released, pack_row
from tests.support.operations import (
    OUTCOMES,
    Q,
    a_job,
    acknowledge_one,
    an_error,
    batch_stats,
    is_notified,
    listed,
    lost,
    nonzero,
    put,
    read,
    recover,
    register_worker,
    retried,
    snapshot,
    take,
)
from tests.support.stores import Backend


def claimed_batch(store: Store, *ids: str, id: str = "b", name: str = "nightly", close: bool = True) -> list[Claim]:
    """Create a batch with both callbacks and these jobs, and claim the jobs as w1."""
    callbacks = [callback_start(pack_row(handler), id, name) for handler in ("report", "cheer")]
    assert store.begin(Q, NewBatch(id, name, *callbacks)) is ResultCode.OK
    if ids:
        put(store, *(a_job(job, batch=id) for job in ids))
    if close:
        assert store.close_batch(Q, id) is ResultCode.OK
    register_worker(store)
    return take(store, want=len(ids)) if ids else []


def batch_counts(store: Store, id: str = "b") -> tuple[int, ...]:
    """Return the total, pending, completed, dead and cancelled counts."""
    stats = batch_stats(store, id)
    return stats.total, stats.pending, stats.completed, stats.dead, stats.cancelled


def test_callbacks_are_enqueued_with_the_counts_when_the_last_job_ends(store: Store) -> None:
    first, second = claimed_batch(store, "a", "c")
    put(store, "other")
    acknowledge_one(store, Completed(first))
    assert listed(store, State.PENDING) == ["other"]
    assert not batch_stats(store).finished
    acknowledge_one(store, Completed(second))
    assert listed(store, State.PENDING) == ["other", "b.complete", "b.success"]
    counts = {"id": "b", "name": "nightly", "total": 2, "completed": 2, "dead": 0, "cancelled": 0}
    job = read(store, "b.complete")
    assert (job.job, list(job.args), job.batch) == ("report", [counts], "")
    assert read(store, "b.success").job == "cheer"
    assert batch_stats(store).finished
    assert batch_stats(store).ended_ms is not None
    assert nonzero(store) == {"enqueued": 5, "completed": 2}


def test_callback_is_an_ordinary_job_outside_the_batch(store: Store) -> None:
    [claim] = claimed_batch(store, "a")
    acknowledge_one(store, Completed(claim))
    callbacks = take(store, want=2)
    assert [one.id for one in callbacks] == ["b.complete", "b.success"]
    assert all(acknowledge_one(store, Completed(one)) is ResultCode.OK for one in callbacks)
    assert batch_counts(store) == (1, 0, 1, 0, 0)


def test_enqueuing_the_callbacks_wakes_a_worker(store: Store) -> None:
    [claim] = claimed_batch(store, "a")
    waiter = store.wake_waiter([Q])
    try:
        waiter.arm()
        while is_notified(waiter, 0.2):
            # Discard the notifications of the earlier enqueue.
            waiter.arm()
        acknowledge_one(store, Completed(claim))
        assert is_notified(waiter)
    finally:
        waiter.close()


def test_callbacks_wait_until_the_batch_is_closed(store: Store) -> None:
    [claim] = claimed_batch(store, "a", close=False)
    acknowledge_one(store, Completed(claim))
    assert batch_stats(store).pending == 0
    assert listed(store, State.PENDING) == []
    assert store.close_batch(Q, "b") is ResultCode.OK
    assert listed(store, State.PENDING) == ["b.complete", "b.success"]


def test_closing_a_batch_twice_changes_nothing(store: Store) -> None:
    [claim] = claimed_batch(store, "a")
    assert store.close_batch(Q, "b") is ResultCode.OK
    acknowledge_one(store, Completed(claim))
    before = snapshot(store)
    assert store.close_batch(Q, "b") is ResultCode.OK
    assert snapshot(store) == before
    assert store.close_batch(Q, "nobody's") is ResultCode.UNKNOWN


def test_empty_batch_succeeds_when_it_is_closed(store: Store) -> None:
    claimed_batch(store)
    assert listed(store, State.PENDING) == ["b.complete", "b.success"]


@pytest.mark.parametrize("ending", ["bury", "max_attempts", "lost", "cancel", "cancel_active", "purge"])
def test_on_success_is_skipped_if_a_job_is_dead_cancelled_or_purged(store: Store, ending: str) -> None:
    good, bad = claimed_batch(store, "a", "c")
    acknowledge_one(store, Completed(good))
    match ending:
        case "bury":
            acknowledge_one(store, Buried(bad, "buried", an_error()))
        case "max_attempts":
            assert acknowledge_one(store, retried(bad, max_attempts=1)) is ResultCode.DEAD
        case "lost":
            store.seal(Q, "w1")
            assert recover(store, "w1", [lost(bad, max_lost=1)]) == 0
        case "cancel":
            acknowledge_one(store, Released(bad))
            assert store.cancel(Q, ["c"]) == [ResultCode.CANCELLED]
        case "cancel_active":
            store.cancel(Q, ["c"])
            assert acknowledge_one(store, retried(bad)) is ResultCode.CANCELLED
        case _:
            acknowledge_one(store, retried(bad))
            assert store.purge(Q, State.DELAYED, ["c"]) == 1
    dead = ending in ("bury", "max_attempts", "lost")
    assert batch_counts(store) == (2, 0, 1, int(dead), int(not dead))
    assert listed(store, State.PENDING) == ["b.complete"]


@pytest.mark.parametrize("outcome_name", ["retry", "snooze", "release"])
def test_job_that_will_run_again_still_counts_as_pending(store: Store, clock: Backend, outcome_name: str) -> None:
    [claim] = claimed_batch(store, "a")
    for _ in range(3):
        assert acknowledge_one(store, OUTCOMES[outcome_name](claim)) is ResultCode.OK
        assert batch_counts(store) == (1, 1, 0, 0, 0)
        clock.advance(20_000)
        store.promote(Q)
        [claim] = take(store)
    assert acknowledge_one(store, Completed(claim)) is ResultCode.OK
    assert acknowledge_one(store, Completed(claim), again=True) is ResultCode.SETTLED
    assert acknowledge_one(store, Completed(claim)) is ResultCode.STALE
    assert batch_counts(store) == (1, 0, 1, 0, 0)
    assert listed(store, State.PENDING) == ["b.complete", "b.success"]


def test_job_of_a_lost_worker_is_counted_once_when_it_ends(store: Store, clock: Backend) -> None:
    [claim] = claimed_batch(store, "a")
    store.seal(Q, "w1")
    recover(store, "w1", [Lost(claim, 10_000, 10, an_error())])
    assert batch_counts(store) == (1, 1, 0, 0, 0)
    assert acknowledge_one(store, Completed(claim)) is ResultCode.STALE
    clock.advance(20_000)
    store.promote(Q)
    register_worker(store, "w2")
    [newer] = take(store, "w2")
    acknowledge_one(store, Completed(newer), "w2")
    assert batch_counts(store) == (1, 0, 1, 0, 0)
    assert listed(store, State.PENDING) == ["b.complete", "b.success"]


def test_requeued_dead_job_can_trigger_on_success_but_not_a_second_on_complete(store: Store) -> None:
    good, bad = claimed_batch(store, "a", "c")
    acknowledge_one(store, Buried(bad, "buried", an_error()))
    acknowledge_one(store, Completed(good))
    assert listed(store, State.PENDING) == ["b.complete"]
    ended = batch_stats(store).ended_ms
    assert ended is not None
    assert store.requeue(Q, ["c"]).codes == [ResultCode.OK]
    assert batch_counts(store) == (2, 1, 1, 0, 0)
    assert batch_stats(store).ended_ms is None
    [callback, again] = take(store, want=2)
    assert callback.id == "b.complete"
    acknowledge_one(store, Completed(callback))
    acknowledge_one(store, Completed(again))
    assert batch_counts(store) == (2, 0, 2, 0, 0)
    assert listed(store, State.PENDING) == ["b.success"]


def test_requeued_completed_job_triggers_no_callback_twice(store: Store) -> None:
    [claim] = claimed_batch(store, "a")
    acknowledge_one(store, Completed(claim, b"1", 3_600_000))
    callbacks = take(store, want=2)
    for one in callbacks:
        acknowledge_one(store, Completed(one))
    assert read(store, "a").batch == "b"
    assert store.requeue(Q, ["a"]).codes == [ResultCode.OK]
    assert batch_counts(store) == (1, 1, 0, 0, 0)
    [again] = take(store)
    acknowledge_one(store, Completed(again, b"1", 3_600_000))
    assert batch_counts(store) == (1, 0, 1, 0, 0)
    assert listed(store, State.PENDING) == []


def test_purging_finished_jobs_keeps_the_batch_counts(store: Store) -> None:
    good, bad = claimed_batch(store, "a", "c")
    acknowledge_one(store, Completed(good, b"1", 3_600_000))
    acknowledge_one(store, Buried(bad, "buried", an_error()))
    store.purge(Q, State.COMPLETED, ["a"])
    store.purge(Q, State.DEAD, ["c"])
    assert batch_counts(store) == (2, 0, 1, 1, 0)
    put(store, "a", "c")
    assert [read(store, id).batch for id in ("a", "c")] == ["", ""]
    assert store.cancel(Q, ["a", "c"]) == [ResultCode.CANCELLED] * 2
    assert batch_counts(store) == (2, 0, 1, 1, 0)


def test_job_deleted_outside_batchq_counts_as_cancelled(backend: Backend) -> None:
    store = backend.open()
    claimed_batch(store, close=False)
    put(store, a_job("a", batch="b"))
    store.close_batch(Q, "b")
    backend.lose_row(store, Q, "a")
    # The same claim may find the callback already.
    claims = take(store) or take(store)
    assert batch_counts(store) == (1, 0, 0, 0, 1)
    assert [claim.id for claim in claims] == ["b.complete"]


def test_closed_batch_accepts_jobs_until_it_has_finished(store: Store) -> None:
    [claim] = claimed_batch(store, "a")
    put(store, a_job("c", batch="b"))
    acknowledge_one(store, Completed(claim))
    assert batch_counts(store) == (2, 1, 1, 0, 0)
    [claim] = take(store)
    acknowledge_one(store, Completed(claim))
    with pytest.raises(ConfigError, match="it has finished"):
        store.enqueue(Q, [a_job("d", batch="b")])


def test_every_batch_that_ends_in_one_exchange_gets_its_callback(store: Store) -> None:
    for name in ("x", "y", "z"):
        store.begin(Q, NewBatch(name, "", callback_start(pack_row("report"), name, "")))
        put(store, a_job(f"{name}1", batch=name), a_job(f"{name}2", batch=name))
        store.close_batch(Q, name)
    put(store, "alone")
    register_worker(store)
    claims = {claim.id: claim for claim in take(store, want=7)}
    outcomes = [
        Completed(claims["x1"]),
        Completed(claims["y1"]),
        Completed(claims["alone"]),
        Buried(claims["z1"], "buried", an_error()),
        Completed(claims["x2"]),
        retried(claims["z2"], max_attempts=1),
        Completed(claims["y2"], b"1", 60_000),
    ]
    reply = store.exchange(Q, "w1", outcomes, 0, 0)
    assert ResultCode.STALE not in reply.codes
    assert sorted(listed(store, State.PENDING)) == ["x.complete", "y.complete", "z.complete"]
    assert [batch_counts(store, name)[1:] for name in ("x", "y", "z")] == [(0, 2, 0, 0), (0, 2, 0, 0), (0, 0, 2, 0)]


@pytest.mark.parametrize("dies_first", [False, True])
def test_import_calls_on_success_only_if_it_has_not_succeeded_at_once(store: Store, dies_first: bool) -> None:
    [claim] = claimed_batch(store, "a", id="import-1")
    if dies_first:
        acknowledge_one(store, Buried(claim, "buried", an_error()))
        store.requeue(Q, ["a"])
        [claim] = [one for one in take(store, want=2) if one.id == "a"]
    acknowledge_one(store, Completed(claim))
    assert store.get(Q, "import-1.complete") is not None
    assert (store.get(Q, "import-1.success") is not None) == dies_first
