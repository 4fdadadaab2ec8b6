"""Unique keys and debounce."""

import pytest

from batchq.core.formats.batch import NewBatch
from batchq.core.formats.checkpoint import pack_checkpoint
from batchq.core.formats.record import stamp_row
from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.gates import Admission, LimiterSpec
from batchq.errors import ConfigError, QueueFull
from batchq.job import Buried, CarriedCounters, Completed, IdempotencyKey, Released, Snoozed, pack_error
from tests.contract.policies import index_size, offer, with_policy
from tests.support.operations import (
    Q,
    a_job,
    acknowledge_one,
    an_error,
    listed,
    put,
    read,
    register_worker,
    retried,
    take,
)


def unique(job_id, *args, **policy):
    return with_policy(a_job(job_id, *args), **{"unique": "k", **policy})


def debounced(job_id, *args, **policy):
    return unique(job_id, *args, debounce_ms=1000, max_wait_ms=3000, **policy)


def test_duplicates_return_the_id_of_the_key_holder_across_chunks(store):
    jobs = [a_job("plain"), *(unique(f"j{n}", n, unique=f"k{n % 2}") for n in range(1002)), a_job("plain")]
    results = store.enqueue(Q, jobs)
    assert results.codes == [ResultCode.OK] * 3 + [ResultCode.KNOWN] * 1001
    assert results.holders == {f"j{n}": f"j{n % 2}" for n in range(2, 1002)}
    assert listed(store, State.PENDING) == ["plain", "j0", "j1"]
    assert (read(store, "j1").args, read(store, "j1").unique) == ([1], "k1")


@pytest.mark.parametrize(("kind", "is_new"), [("TypeError", True), ("UnknownHandler", False), ("", False)])
def test_job_that_is_parked_for_its_arguments_gives_up_its_key(store, kind, is_new):
    register_worker(store)
    put(store, unique("old"))
    error = pack_error(kind, "", attempt=0, at_ms=store.now_ms(), delay_ms=5000) if kind else b""
    acknowledge_one(store, Snoozed(*take(store), 5000, error))
    holders = store.enqueue(Q, [unique("new"), unique("newer")]).holders
    assert holders == ({"newer": "new"} if is_new else {"new": "old", "newer": "old"})
    assert listed(store, State.DELAYED) == ["old"]


def test_every_end_frees_the_key_and_leaves_nothing(backend, store):
    register_worker(store)
    ends = {
        "completed": lambda: acknowledge_one(store, Completed(*take(store))),
        "kept": lambda: acknowledge_one(store, Completed(*take(store), b"1", 60_000)),
        "buried": lambda: acknowledge_one(store, Buried(*take(store), "buried", an_error())),
        "failed": lambda: acknowledge_one(store, retried(*take(store), max_attempts=1)),
        "cancelled": lambda: store.cancel(Q, ["cancelled"]),
        "purged": lambda: store.purge(Q, State.PENDING, ["purged"]),
    }
    for name, end in ends.items():
        put(store, unique(name, ttl_ms=60_000))
        assert offer(store, unique("other")) == name
        end()
        assert index_size(backend, store) == 0, name


def test_key_is_held_while_running_and_between_attempts(store, clock):
    register_worker(store)
    put(store, unique("a"))
    [claim] = take(store)
    assert offer(store, unique("b")) == "a"
    acknowledge_one(store, retried(claim, 1000))
    assert offer(store, unique("b")) == "a"
    clock.advance(1000)
    assert [claim.id for claim in take(store, want=5)] == ["a"]


def test_key_until_start_passes_to_the_next_job(store, clock):
    register_worker(store)
    put(store, unique("a", until_start=True))
    [claim] = take(store)
    put(store, unique("b", until_start=True)._replace(delay_ms=2000))
    acknowledge_one(store, retried(claim, 1000))
    clock.advance(1000)
    acknowledge_one(store, Completed(*take(store)))
    assert offer(store, unique("c")) == "b"
    clock.advance(1000)
    assert [claim.id for claim in take(store)] == ["b"]


def test_requeue_needs_the_key(store):
    register_worker(store)
    for job in (unique("a"), unique("b"), a_job("plain")):
        put(store, job)
        acknowledge_one(store, Buried(*take(store), "buried", an_error()))
    put(store, unique("new"))
    results = store.requeue(Q, ["a", "plain"])
    assert (results.codes, results.holders) == ([ResultCode.DUPLICATE, ResultCode.OK], {"a": "new"})
    store.cancel(Q, ["new"])
    results = store.requeue(Q, ["a", "b"])
    assert (results.codes, results.holders) == ([ResultCode.OK, ResultCode.DUPLICATE], {"b": "a"})
    assert offer(store, unique("c")) == "a"


def test_job_that_is_not_created_takes_no_key(backend, store):
    put(store, "plain", a_job("remembered", given=True))
    store.cancel(Q, ["remembered"])
    with pytest.raises(QueueFull):
        store.enqueue(Q, [unique("a", ttl_ms=5)], max_pending=1)
    with pytest.raises(ConfigError, match="job late"):
        store.enqueue(Q, [unique("a"), unique("b"), a_job("late", fire_ms=2**41)])
    assert index_size(backend, store) == 0
    results = store.enqueue(Q, [unique("plain"), unique("remembered")._replace(given=True), unique("a")])
    assert (results.codes, results.holders) == ([ResultCode.KNOWN, ResultCode.KNOWN, ResultCode.OK], {})


def test_duplicate_needs_no_room_and_joins_no_batch(store):
    put(store, unique("a"))
    store.begin(Q, NewBatch("batch"))
    assert store.enqueue(Q, [unique("b")._replace(batch="batch")], max_pending=1).codes == [ResultCode.KNOWN]
    assert store.batch(Q, "batch").total == 0


def test_debounce_runs_the_last_call_after_a_pause(store, clock):
    register_worker(store)
    for n in range(10):
        assert offer(store, debounced(f"j{n}", n)) == "j0"
        clock.advance(100)
    clock.advance(899)
    assert take(store) == []
    clock.advance(1)
    assert len(take(store)) == 1
    assert offer(store, debounced("next", 10)) == "next"
    assert (read(store, "j0").args, read(store, "next").args) == ([9], [10])


def test_debounce_waits_at_most_max_wait(store, clock):
    first = store.now_ms()
    for n in range(8):
        offer(store, debounced(f"j{n}", n))
        assert read(store, "j0").since_ms == first + min(n * 500 + 1000, 3000)
        clock.advance(500)
        store.promote(Q)
    assert (read(store, "j0").state, read(store, "j0").args) == (State.PENDING, [7])


def test_resent_call_does_not_restore_old_arguments(store):
    call = [debounced("a", 1), debounced("b", 2)]
    store.enqueue(Q, call, IdempotencyKey("stream", 1))
    assert read(store, "a").args == [2]
    offer(store, debounced("c", 3))
    assert store.enqueue(Q, call, IdempotencyKey("stream", 1)).codes == [ResultCode.AGAIN] * 2
    assert read(store, "a").args == [3]


def test_job_whose_cancellation_is_requested_holds_no_key(store):
    register_worker(store)
    put(store, unique("a"))
    [claim] = take(store)
    assert store.cancel(Q, ["a"]) == [ResultCode.MARKED]
    assert offer(store, unique("b")) == "b"
    assert acknowledge_one(store, retried(claim)) is ResultCode.CANCELLED
    assert offer(store, unique("c")) == "b"


@pytest.mark.parametrize(("retry_ms", "holder"), [(4999, "a"), (5000, "b")])
def test_job_that_will_expire_before_its_retry_holds_no_key(store, retry_ms, holder):
    register_worker(store)
    put(store, unique("a", ttl_ms=5000))
    acknowledge_one(store, retried(*take(store), retry_ms))
    assert offer(store, unique("b")) == holder


def test_overdue_job_holds_its_key_only_if_it_may_be_running(store, clock):
    register_worker(store)
    put(store, *(unique(key, unique=key, ttl_ms=5000) for key in ("active", "released", "parked", "pending")))
    _, released, parked = take(store, want=3)
    store.trip(Q, "g", 60_000)
    assert store.admit(Q, "w1", [Admission(parked, (LimiterSpec("g"),))]) == [ResultCode.PARKED]
    acknowledge_one(store, Released(released))
    clock.advance(4999)
    assert offer(store, unique("early", unique="parked")) == "parked"
    clock.advance(1)
    holders = [offer(store, unique(f"new-{key}", unique=key)) for key in ("active", "released", "parked", "pending")]
    assert holders == ["active", "released", "new-parked", "new-pending"]


def test_job_that_will_expire_before_it_is_due_takes_no_key_and_is_no_duplicate(store):
    deadline_ms = store.now_ms() + 1000
    put(store, unique("late", deadline_ms=deadline_ms)._replace(delay_ms=1000), unique("a"))
    put(store, unique("later", deadline_ms=deadline_ms)._replace(delay_ms=2000))
    assert offer(store, unique("b")) == "a"


def test_migrated_job_keeps_its_history_and_runs_although_its_key_is_taken(store):
    register_worker(store)
    put(store, unique("a"))
    then = store.now_ms() - 5000
    checkpoint = b"1 3 w0\n" + pack_checkpoint(then, b"7", None)
    carried = CarriedCounters(attempts=3, forgiven=1, crashes=1, lost=1, errors=an_error("old"), checkpoint=checkpoint)
    for job in (unique("b"), unique("c", unique="free")):
        put(store, job._replace(row=stamp_row(job.row, then, None), carried=carried))
    job = read(store, "b")
    assert (job.enqueued_ms, job.attempts, job.forgiven, job.crashes, job.lost, job.cursor) == (then, 3, 1, 1, 1, 7)
    assert [error["error"] for error in job.errors] == ["old"]
    assert [offer(store, unique("new", unique=key)) for key in ("k", "free")] == ["a", "c"]
    assert [(claim.id, claim.token) for claim in take(store, want=3)] == [("a", 1), ("b", 4), ("c", 4)]


def test_duplicate_with_a_spare_id_is_reported_by_its_own_id(store):
    put(store, "taken", unique("old"))
    assert store.enqueue(Q, [unique("taken")._replace(spare_id="spare")]).holders == {"taken": "old"}


def test_job_that_waits_in_a_sequence_keeps_its_key_until_its_deadline(store):
    put(store, with_policy(a_job("first"), sequence="s"), unique("a", sequence="s", ttl_ms=5000))
    assert offer(store, unique("b")) == "a"
