"""Checkpoints are fenced, ordered, and deleted with their job."""

from batchq import Progress, ResultCode, State
from batchq.core.formats.checkpoint import pack_checkpoint
from batchq.core.storage.store import DeferredCheckpoint
from batchq.job import Completed, NewJob
from tests.support.operations import (
    OUTCOMES,
    Q,
    acknowledge_one,
    active,
    lost,
    read,
    recover,
    register_worker,
    save,
    take,
)


def test_a_stale_worker_cannot_move_the_cursor(store, clock):
    first = active(store, "a", register_worker(store))
    assert save(store, first, 500, sequence=7) is ResultCode.OK
    recover(store, "w1", [lost(claim, 1000) for claim in store.seal(Q, "w1").claims])
    assert save(store, first, 501, sequence=8) is ResultCode.STALE
    clock.advance(2000)
    [second] = take(store, register_worker(store, "w2"))
    assert read(store, "a").cursor == 500
    assert save(store, second, 900, worker="w2") is ResultCode.OK
    for claim, worker in [(first, "w1"), (first, "w2"), (second, "w1")]:
        assert save(store, claim, 501, 9, worker) is ResultCode.STALE
    assert (read(store, "a").cursor, read(store, "a").progress) == (900, Progress(900, 1000))


def test_a_delayed_duplicate_does_not_undo_a_later_save(store):
    claim = active(store, "a", register_worker(store))
    assert [save(store, claim, n, sequence=n) for n in (9, 10, 9)] == [ResultCode.OK] * 3
    assert read(store, "a").cursor == 10


def test_a_checkpoint_is_deleted_with_its_job(store):
    register_worker(store)
    claims = {outcome_name: active(store, outcome_name) for outcome_name in OUTCOMES}
    for outcome_name, claim in claims.items():
        save(store, claim, 500)
        acknowledge_one(store, OUTCOMES[outcome_name](claim))
    assert [bool(one) for one in store.checkpoints(Q, list(claims))] == [
        outcome_name != "complete" for outcome_name in claims
    ]
    store.cancel(Q, ["retry", "release"])
    store.purge(Q, State.DELAYED, ["snooze"])
    store.purge(Q, State.DEAD, ["bury"])
    assert store.checkpoints(Q, list(claims)) == [b""] * 5


def test_a_checkpoint_is_deleted_when_a_worker_completes_all_its_jobs(store):
    """The SQL engine has a fast path for this, which needs generated ids."""
    register_worker(store)
    store.enqueue(Q, [NewJob(name, b'{"job":"work"}') for name in "ab"])
    claims = take(store, "w1", 2)
    assert [save(store, claim, 500) for claim in claims] == [ResultCode.OK] * 2
    store.acknowledge(Q, "w1", [Completed(claim) for claim in claims])
    assert store.checkpoints(Q, ["a", "b"]) == [b"", b""]


def test_requeue_resumes_a_dead_job_and_restarts_a_completed_one(store):
    dead, done = active(store, "dead", register_worker(store)), active(store, "done")
    for outcome in (OUTCOMES["bury"](dead), Completed(done, b"1", 60_000)):
        save(store, outcome.claim, 500)
        acknowledge_one(store, outcome)
    store.requeue(Q, ["dead", "done"])
    assert (read(store, "dead").cursor, read(store, "done").cursor) == (500, None)


def test_a_damaged_record_or_that_of_an_earlier_job_is_ignored(store):
    claim = active(store, "a", register_worker(store))
    earlier = pack_checkpoint(store.now_ms() - 1, b"5", Progress(5))
    for n, data in enumerate([earlier, b"{", b"[]", b'{"t":%d,"progress":["x"]}' % store.now_ms()], 1):
        store.checkpoint(Q, "w1", claim, n, data)
        assert (read(store, "a").cursor, read(store, "a").progress) == (None, None)


def test_a_deferred_checkpoint_is_fenced_and_ordered_by_its_own_claim(store):
    first, second = active(store, "a", register_worker(store)), active(store, "b")

    def save_both(claim, other, sequence, cursor):
        data = [pack_checkpoint(read(store, one.id).enqueued_ms, b"%d" % cursor, None) for one in (claim, other)]
        code = store.checkpoint(Q, "w1", claim, cursor, data[0], DeferredCheckpoint(other, sequence, data[1]))
        return code, read(store, "a").cursor, read(store, "b").cursor

    assert save_both(second, first, 5, 1) == (ResultCode.OK, 1, 1)
    assert save_both(second, first, 4, 2) == (ResultCode.OK, 1, 2)
    assert save_both(second, first._replace(token=9), 6, 3) == (ResultCode.OK, 1, 3)
    assert save_both(second._replace(token=9), first, 6, 4) == (ResultCode.STALE, 4, 3)
