"""Errors and counters of attempts, which read back unchanged however compactly a store keeps them."""

from collections.abc import Callable
from hashlib import sha1

import orjson
import pytest

from batchq.core.formats.states import ResultCode, State, unaccounted
from batchq.core.storage.store import Store
from batchq.job import Buried, Claim, Completed, NewJob, Outcome, Released, Retried, Snoozed, pack_error
from batchq.stores.redis.notes import part
from batchq.worker.parking import Parking
from tests.contract.failures import error_with_traceback, fail, redis_hash
from tests.support.operations import Q, acknowledge_one, lost, put, read, recover, register_worker, take_all
from tests.support.stores import Backend

#: Job sizes in bytes: metadata is inline, inline only while it is short, and never inline.
SIZES = [100, 900, 3000]


def serialized_job(size: int) -> bytes:
    return b'{"job":"send","args":["%b"]}' % (b"x" * size)


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("skew_ms", [-86_400_000, -1, 0, 1, 700, 86_400_000])
def test_error_timestamps_are_kept_when_the_worker_clock_differs(
    store: Store, clock: Backend, size: int, skew_ms: int
) -> None:
    register_worker(store)
    put(store, NewJob("a", serialized_job(size)))
    at_ms = read(store, "a").enqueued_ms + skew_ms
    error = pack_error("OSError", "no", attempt=1, at_ms=at_ms, started_ms=at_ms - 1, delay_ms=0, worker="web-1.1.1.x")
    ends: list[Callable[[Claim], Outcome]] = [
        lambda claim: Retried(claim, 1_000, 9, error),
        lambda claim: Released(claim, error),
        lambda claim: Snoozed(claim, 1_000),
        lambda claim: Buried(claim, "why", error),
    ]
    for end, error_count in zip(ends, (1, 2, 2, 3), strict=True):
        [claim] = take_all(store)
        assert acknowledge_one(store, end(claim)) is ResultCode.OK
        assert read(store, "a").errors == (orjson.loads(error),) * error_count
        clock.advance(5_000)


@pytest.mark.parametrize("size", SIZES)
def test_data_and_errors_survive_retries_worker_loss_completion_and_requeue(
    store: Store, clock: Backend, size: int
) -> None:
    register_worker(store)
    put(store, NewJob("a", serialized_job(size)))
    errors: list[bytes] = []

    def claimed(token: int) -> Claim:
        clock.advance(20_000)
        [claim] = take_all(store)
        assert claim.row.endswith(serialized_job(size)[1:])
        assert orjson.loads(claim.row)["t"] == read(store, "a").enqueued_ms
        assert claim == Claim(Q, "a", token, claim.row, ready_ms=read(store, "a").since_ms if token > 1 else 0)
        return claim

    def failed(attempt: int) -> bytes:
        errors.insert(0, error_with_traceback(attempt, f"try {attempt}", attempt=attempt))
        return errors[0]

    def stored_errors() -> list[bytes]:
        return [orjson.dumps(error) for error in read(store, "a").errors]

    for token in (1, 2):
        fail(store, [claimed(token)], [failed(token)])
        assert stored_errors() == errors
    claimed(3)
    assert store.seal(Q, "w1").code is ResultCode.OK
    [held] = store.seal(Q, "w1").claims
    assert held.row.endswith(serialized_job(size)[1:])
    assert recover(store, "w1", [lost(held, error=failed(3))]) == 0
    assert stored_errors() == errors
    register_worker(store, "w2")
    clock.advance(20_000)
    [claim] = store.claim(Q, "w2", 9, 0).claims
    assert (claim.token, claim.forgiven, claim.lost) == (4, 1, 1)
    assert store.cancel(Q, ["a"]) == [ResultCode.MARKED]
    assert read(store, "a").cancel
    assert stored_errors() == errors
    assert store.renew(Q, ["w2"], 15_000).to_cancel == (("w2", "a", 4),)
    assert store.acknowledge(Q, "w2", [Completed(claim, b"7", 3_600_000)]) == [ResultCode.OK]
    assert stored_errors() == errors
    assert store.requeue(Q, ["a"]).codes == [ResultCode.OK]
    clock.advance(20_000)
    [claim] = store.claim(Q, "w2", 9, 0).claims
    assert (claim.token, claim.forgiven, claim.crashes, claim.lost) == (5, 4, 0, 0)
    assert stored_errors() == errors
    assert store.acknowledge(Q, "w2", [Buried(claim, "why", failed(5))]) == [ResultCode.OK]
    assert stored_errors() == errors[:5]
    assert read(store, "a").reason == "why"
    assert store.purge(Q, State.DEAD, ["a"]) == 1


def metadata_location(backend: Backend, store: Store, id: str) -> str:
    """Return where Redis stores a job's metadata: "inline", "separate", or "" if it has none."""
    row, metadata = (redis_hash(backend, store, name).get(id.encode()) for name in ("rows", "notes"))
    with_row = row is not None and not row.startswith(b"{")
    assert not (with_row and metadata), "the metadata is stored twice"
    return "inline" if with_row else "separate" if metadata else ""


def test_metadata_is_stored_either_inline_or_separately(backend: Backend) -> None:
    """It is inline while job and metadata are small together, and no cancellation is requested."""
    store = backend.open()
    assert metadata_location(backend, store, "a") == ""
    register_worker(store)
    put(store, *(NewJob(id, serialized_job(size)) for id, size in (("a", 100), ("b", 900), ("c", 3000))))
    fail(store, take_all(store), [error_with_traceback(1, "x")] * 3)
    assert [metadata_location(backend, store, id) for id in "abc"] == ["inline", "inline", "separate"]
    backend.advance(20_000)
    claims = take_all(store)
    fail(store, claims, [error_with_traceback(1, "x" * 200, attempt=2)] * 3)
    assert [metadata_location(backend, store, id) for id in "abc"] == ["inline", "separate", "separate"]
    backend.advance(20_000)
    claims = take_all(store)
    assert store.cancel(Q, ["a"]) == [ResultCode.MARKED]
    assert [metadata_location(backend, store, id) for id in "abc"] == ["separate"] * 3
    assert store.acknowledge(Q, "w1", [Completed(claim) for claim in claims]) == [ResultCode.OK] * 3
    assert [metadata_location(backend, store, id) for id in "abc"] == [""] * 3


def test_errors_stay_readable_after_shared_tracebacks_are_deleted(backend: Backend) -> None:
    store = backend.open()
    assert redis_hash(backend, store, "traces") == {}
    register_worker(store)
    put(store, "a", "b")
    fail(
        store,
        take_all(store),
        [error_with_traceback(1, "why a"), pack_error("Odd", "why b", attempt=1, at_ms=5, worker="w1")],
    )
    client = backend._servers.get(backend.kind).client
    client.delete(f"{backend.opened[store]}:{{{Q}}}:traces")
    left = {"attempt": 1, "at_ms": 1_767_225_600_500}
    assert read(store, "a").errors == ({"kind": "Error", "error": "why a", **left},)
    assert read(store, "b").errors == ({"kind": "Odd", "error": "why b", "attempt": 1, "at_ms": 5},)
    backend.advance(20_000)
    fail(store, take_all(store), [error_with_traceback(1, f"again {id}", attempt=2) for id in "ab"], max_attempts=2)
    assert read(store, "a").state is State.DEAD
    assert [error["error"] for error in read(store, "a").errors] == ["again a", "why a"]
    assert read(store, "a").errors[0] == orjson.loads(error_with_traceback(1, "again a", attempt=2))


@pytest.mark.parametrize("which", [0, 1])
def test_traceback_reference_used_by_other_content_is_not_reused(backend: Backend, which: int) -> None:
    store = backend.open()
    assert redis_hash(backend, store, "traces") == {}
    register_worker(store)
    put(store, "a")
    fail(store, take_all(store), [error_with_traceback(1, "x")])
    client, key = backend._servers.get(backend.kind).client, f"{backend.opened[store]}:{{{Q}}}:traces"
    ref = sorted(client.hgetall(key), key=lambda ref: len(client.hget(key, ref)))[which]
    client.hset(key, ref, b'"another"]')
    put(store, "b")
    fail(store, take_all(store), [error_with_traceback(1, "y")])
    assert read(store, "b").errors == (orjson.loads(error_with_traceback(1, "y")),)


def test_tracebacks_with_colliding_references_in_one_call_stay_distinct(backend: Backend) -> None:
    """References have 32 bits, so tens of thousands of tracebacks are enough for a collision."""
    store = backend.open()
    assert redis_hash(backend, store, "traces") == {}
    register_worker(store)
    put(store, "a", "b")
    claims = take_all(store)
    seen: dict[bytes, bytes] = {}
    for n in range(2_000_000):
        error = pack_error(
            "OSError", "no", attempt=1, at_ms=5, worker="w1", trace=f"{n} of many different tracebacks, x"
        )
        end = part(error, b"").split(b"\n")[2]
        other = seen.setdefault(sha1(end).digest()[:4], error)
        if other is not error:
            break
    fail(store, claims, [other, error])
    assert [read(store, id).errors[0] for id in "ab"] == [orjson.loads(other), orjson.loads(error)]


#: Values that someone might write by hand in place of a serialized job.
CORRUPT_VALUES = [
    b"",
    b"12",
    b"404 gone",
    b"2026-01-01",
    b"404 gone\n\n",
    b"404 gone\n\n{}",
    b"1 2 3\n\n{",
    b"1\n\n\n\n{",
    b"\n\n",
]


@pytest.mark.parametrize("corrupt", CORRUPT_VALUES)
@pytest.mark.parametrize("end", ["retry", "release", "reap", "complete"])
def test_corrupt_job_data_does_not_affect_other_jobs(backend: Backend, corrupt: bytes, end: str) -> None:
    store = backend.open()
    assert redis_hash(backend, store, "traces") == {}
    register_worker(store)
    put(store, "a", "b")
    client, key = backend._servers.get(backend.kind).client, f"{backend.opened[store]}:{{{Q}}}"
    client.hset(f"{key}:rows", "a", corrupt)
    claims = take_all(store)
    assert [claim.id for claim in claims] == ["a", "b"]
    if end == "reap":
        assert {claim.id for claim in store.seal(Q, "w1").claims} == {"a", "b"}
        assert recover(store, "w1", [lost(claim) for claim in claims]) == 0
        assert store.purge(Q, State.DELAYED, ["a", "b"]) == 2
    elif end == "complete":
        assert store.acknowledge(Q, "w1", [Completed(claim) for claim in claims]) == [ResultCode.OK] * 2
    else:
        ends = [
            Retried(claim, 1_000, 5, error_with_traceback(1, "x")) if end == "retry" else Released(claim)
            for claim in claims
        ]
        assert [acknowledge_one(store, one) for one in ends] == [ResultCode.OK] * 2
        backend.advance(20_000)
        claims = take_all(store)
        assert {claim.id for claim in claims} == {"a", "b"}
        assert (
            store.acknowledge(Q, "w1", [Buried(claim, "unreadable", error_with_traceback(1, "x")) for claim in claims])
            == [ResultCode.OK] * 2
        )
        assert store.purge(Q, State.DEAD, ["a", "b"]) == 2
    stats = store.stats(Q)
    assert unaccounted(stats.counts, stats.totals) == 0


@pytest.mark.parametrize("size", SIZES)
def test_claim_returns_the_parkings_of_its_job(store, clock, size):
    register_worker(store)
    put(store, NewJob("a", serialized_job(size)))
    first_ms = store.now_ms()
    for earlier in range(8):
        [claim] = take_all(store)
        now_ms = first_ms + 2000 * earlier
        parking = Parking.read(claim.last_error, ready_ms=0, now_ms=now_ms)
        assert parking == (first_ms, earlier)
        entry = pack_error("UnknownHandler", "no", attempt=0, at_ms=now_ms, delay_ms=1000)
        acknowledge_one(store, Snoozed(claim, 1000, parking.added_to(entry)))
        clock.advance(2000)
