"""Enqueuing pending and delayed jobs."""

import orjson
import pytest

from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.store import Store
from batchq.core.util.clock import MAX_FIRE_MS
from batchq.errors import ConfigError
from batchq.job import Completed, IdempotencyKey, new_id, pack_row
from tests.support.operations import (
    DRIFT_MS,
    OUTCOMES,
    Q,
    a_job,
    acknowledge_one,
    listed,
    nonzero,
    put,
    put_in_state,
    read,
    register_worker,
    snapshot,
    state_of,
    take,
    take_all,
    totals,
)
from tests.support.stores import Backend


def test_new_job_is_pending_and_reads_back_as_it_was_sent(store: Store) -> None:
    before = store.now_ms()
    row = pack_row("send", ["a", 1.5, None], {"to": "ü", "n": [1, {"x": []}]}, max_attempts=7)
    assert store.enqueue(Q, [a_job("a", row=row, priority=3)], IdempotencyKey("stream", 1)).codes == [ResultCode.OK]
    job = read(store, "a")
    assert (job.id, job.queue, job.job, job.state) == ("a", Q, "send", State.PENDING)
    assert (list(job.args), job.kwargs) == (["a", 1.5, None], {"to": "ü", "n": [1, {"x": []}]})
    assert (job.attempts, job.priority, job.max_attempts) == (0, 3, 7)
    assert (job.errors, job.reason, job.result, job.cancel) == ((), "", None, False)
    assert before <= job.enqueued_ms <= store.now_ms()
    assert nonzero(store) == {"enqueued": 1}


def test_enqueue_works_without_an_idempotency_key(store: Store) -> None:
    assert store.enqueue(Q, [a_job("a"), a_job("b")]).codes == [ResultCode.OK, ResultCode.OK]
    assert listed(store, State.PENDING) == ["a", "b"]


def test_enqueue_without_jobs_returns_no_codes(store: Store) -> None:
    assert store.enqueue(Q, []).codes == []


def test_id_repeated_in_one_call_is_stored_once(store: Store) -> None:
    codes = store.enqueue(Q, [a_job("a", 1), a_job("b"), a_job("a", 2)], IdempotencyKey("stream", 1)).codes
    assert codes == [ResultCode.OK, ResultCode.OK, ResultCode.KNOWN]
    assert list(read(store, "a").args) == [1]
    assert totals(store)["enqueued"] == 2


@pytest.mark.parametrize("state", [State.PENDING, State.DELAYED, State.ACTIVE, State.COMPLETED, State.DEAD])
def test_existing_id_in_any_state_changes_nothing(store: Store, state: State) -> None:
    register_worker(store)
    put_in_state(store, state)
    before = snapshot(store)
    assert store.enqueue(Q, [a_job("a", "other", priority=9, delay_ms=5)], IdempotencyKey("stream", 1)).codes == [
        ResultCode.KNOWN
    ]
    assert snapshot(store) == before


def test_existing_id_does_not_stop_the_other_jobs_of_a_call(store: Store) -> None:
    put(store, "b")
    assert store.enqueue(Q, [a_job("a"), a_job("b"), a_job("c")], IdempotencyKey("stream", 1)).codes == [
        ResultCode.OK,
        ResultCode.KNOWN,
        ResultCode.OK,
    ]
    assert listed(store, State.PENDING) == ["b", "a", "c"]


def test_job_takes_its_spare_id_only_if_its_id_is_stored(store: Store) -> None:
    jobs = [a_job("a", n, spare_id=spare_id) for n, spare_id in enumerate("bcc")]
    assert [store.enqueue(Q, [job]).codes for job in jobs] == [[ResultCode.OK], [ResultCode.OK], [ResultCode.KNOWN]]
    assert (listed(store, State.PENDING), read(store, "c").args) == (["a", "c"], [1])


def test_enqueued_total_counts_removed_jobs_and_comes_with_the_time(store: Store) -> None:
    assert store.enqueued_total(Q)[0] == 0
    put(store, "a", "b")
    store.cancel(Q, ["a"])
    before_ms = store.now_ms()
    total, at_ms = store.enqueued_total(Q)
    assert total == 2
    assert before_ms <= at_ms <= store.now_ms()


def test_same_id_on_another_queue_is_another_job(store: Store) -> None:
    put(store, "a", queue="mail")
    put(store, "a", queue="images")
    assert listed(store, State.PENDING, queue="images") == ["a"]


def test_jobs_are_ordered_by_priority_then_arrival(store: Store) -> None:
    put(store, a_job("p0a"), a_job("m5", priority=-5), a_job("p9", priority=9), a_job("p0b"))
    put(store, a_job("p100", priority=100), a_job("m100", priority=-100), a_job("p9b", priority=9), a_job("p0c"))
    order = ["p100", "p9", "p9b", "p0a", "p0b", "p0c", "m5", "m100"]
    assert listed(store, State.PENDING) == order
    register_worker(store)
    assert [claim.id for claim in take(store, want=20)] == order


def test_delay_counts_from_the_store_clock(store: Store) -> None:
    before = store.now_ms()
    put(store, a_job("a", delay_ms=90_000))
    job = read(store, "a")
    assert job.state is State.DELAYED
    assert before + 90_000 <= job.since_ms <= store.now_ms() + 90_001
    assert job.as_dict()["fire_ms"] == job.since_ms


@pytest.mark.parametrize("delay_ms", [0, -1, -86_400_000])
def test_zero_or_negative_delay_is_pending_at_once(store: Store, clock: Backend, delay_ms: int) -> None:
    put(store, a_job("a", delay_ms=delay_ms))
    assert state_of(store, "a") is State.PENDING
    clock.advance(0.3)  # Due times are rounded up to whole milliseconds, which must not delay this job.
    put(store, a_job("b", delay_ms=delay_ms))
    assert state_of(store, "b") is State.PENDING


@pytest.mark.parametrize("fire_ms", [0, 1, 1_600_000_000_000, -5])
def test_past_due_time_is_pending_at_once(store: Store, fire_ms: int) -> None:
    put(store, a_job("a", fire_ms=fire_ms))
    assert state_of(store, "a") is State.PENDING


def test_due_time_of_now_is_pending_at_once(store: Store) -> None:
    put(store, a_job("a", fire_ms=store.now_ms()))
    assert state_of(store, "a") is State.PENDING


def test_absolute_due_time_is_kept_to_the_millisecond(store: Store) -> None:
    due_ms = store.now_ms() + 123_457
    put(store, a_job("a", fire_ms=due_ms))
    assert read(store, "a").since_ms == due_ms


def test_claimed_job_has_its_enqueue_time_and_due_time(store: Store, clock: Backend) -> None:
    before = store.now_ms()
    due_ms = before + 50_000
    put(store, a_job("later", fire_ms=due_ms), a_job("now"))
    clock.advance(60_000)
    store.promote(Q)
    register_worker(store)
    rows = {claim.id: orjson.loads(claim.row) for claim in take(store, want=2)}
    assert rows["later"]["at"] == due_ms
    assert "at" not in rows["now"]
    assert before <= rows["now"]["t"] == rows["later"]["t"] < before + DRIFT_MS


def test_jobs_due_in_the_same_millisecond_keep_their_arrival_order(store: Store, clock: Backend) -> None:
    due_ms = store.now_ms() + 50_000
    ids = [f"{chr(122 - n % 26)}{n}" for n in range(60)]
    for start in range(0, 60, 7):
        put(store, *(a_job(id, fire_ms=due_ms) for id in ids[start : start + 7]))
    put(store, a_job("before", fire_ms=due_ms - 1), a_job("after", fire_ms=due_ms + 1))
    assert listed(store, State.DELAYED) == ["before", *ids, "after"]
    clock.advance(60_000)
    store.promote(Q)
    assert listed(store, State.PENDING) == ["before", *ids, "after"]


@pytest.mark.gate
def test_more_than_4096_jobs_due_in_the_same_millisecond_keep_their_order(store: Store) -> None:
    """Once the sequence counter is exhausted, the order comes from the time-ordered generated ids."""
    due_ms = store.now_ms() + 50_000
    ids = [new_id() for _ in range(4300)]
    for start in range(0, len(ids), 480):
        put(store, *(a_job(id, fire_ms=due_ms) for id in ids[start : start + 480]))
    assert listed(store, State.DELAYED) == ids


def test_due_time_beyond_the_maximum_is_refused(store: Store) -> None:
    """A double is exact up to 2^53, so order cannot be kept after 7 September 2039."""
    put(store, a_job("last", fire_ms=MAX_FIRE_MS), a_job("before", fire_ms=MAX_FIRE_MS - 1))
    assert read(store, "last").since_ms == MAX_FIRE_MS
    assert listed(store, State.DELAYED) == ["before", "last"]
    with pytest.raises(ConfigError):
        store.enqueue(Q, [a_job("beyond", fire_ms=MAX_FIRE_MS + 1)])
    with pytest.raises(ConfigError):
        store.enqueue(Q, [a_job("beyond", delay_ms=MAX_FIRE_MS)])
    assert state_of(store, "beyond") is None


def test_one_invalid_job_refuses_the_whole_call_and_leaves_its_key_unused(store: Store) -> None:
    put(store, "other")
    before = snapshot(store)
    with pytest.raises(ConfigError):
        store.enqueue(Q, [a_job("a"), a_job("beyond", fire_ms=MAX_FIRE_MS + 1)], IdempotencyKey("stream", 1))
    assert snapshot(store) == before
    assert store.enqueue(Q, [a_job("a"), a_job("b")], IdempotencyKey("stream", 1)).codes == [
        ResultCode.OK,
        ResultCode.OK,
    ]


UNUSUAL_PAYLOADS = [
    b'{"job":"send","args":[1e400,-0.0,1.0,0.1,1E5,123456789012345678901234567890,18446744073709551615]}',
    b'{"job":"send","args":[[],{},[[]],"",null],"kwargs":{}}',
    '{"job":"send","args":["ü€\U0001f40d","a\\u0000b","\\ud800","\\n\\\\"]}'.encode(),
    b'{"job":"send","args":["' + bytes(range(256)) + b'"]}',
    b'{ "job" : "send" , "zz": 1, "zz": 2 }',
    b'{"job":"send",\n\n"args":[\n\n{"a":\n\n1}]}\n\n',
    b'{"job":"send","x":"' + b"'; DROP TABLE job; --" + b'%s %d {} \\1"}',
]


@pytest.mark.parametrize(
    "row", UNUSUAL_PAYLOADS, ids=["numbers", "empty", "unicode", "bytes", "spaces", "lines", "quotes"]
)
@pytest.mark.parametrize("delay_ms", [0, 50_000])
def test_serialized_job_is_returned_unchanged_apart_from_timestamps(
    store: Store, clock: Backend, row: bytes, delay_ms: int
) -> None:
    register_worker(store)
    put(store, a_job("a", row=row, delay_ms=delay_ms))
    clock.advance(60_000)
    store.promote(Q)
    [claim] = take(store)
    assert claim.row.endswith(row[1:])
    stamp = claim.row[: -len(row) + 1]
    assert set(orjson.loads(stamp[:-1] + b"}")) == ({"t", "at"} if delay_ms else {"t"})
    assert acknowledge_one(store, OUTCOMES["release"](claim)) is ResultCode.OK
    [again] = take_all(store)
    assert again.row == claim.row
    assert acknowledge_one(store, Completed(again)) is ResultCode.OK
