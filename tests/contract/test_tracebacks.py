"""Tracebacks of failed attempts, which Redis shares between jobs and deletes when they are unused."""

import orjson
import pytest

from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.store import RetentionPeriods, Store
from batchq.job import Buried, Claim, NewJob, pack_error
from batchq.stores.redis.notes import apart
from tests.contract.failures import error_with_traceback, fail, make_traceback, redis_hash
from tests.support.operations import Q, a_job, lost, put, read, recover, register_worker, take_all
from tests.support.stores import Backend

DAY_MS = 24 * 3600 * 1000


def claim_after(store: Store, clock: Backend, ms: int) -> list[Claim]:
    clock.advance(ms)
    return take_all(store)


def test_each_job_shows_its_own_traceback(store: Store, clock: Backend) -> None:
    register_worker(store)
    put(store, *(a_job(f"j{n:02}") for n in range(30)))
    given: dict[str, list[bytes]] = {}
    for attempt in (1, 2, 3):
        claims = take_all(store) if attempt == 1 else claim_after(store, clock, 20_000)
        assert len(claims) == 30
        errors = [
            error_with_traceback(attempt * 10 + n % 3, f"no {n}", attempt=attempt)
            if n % 5
            else pack_error("Odd", "[]", attempt=attempt, at_ms=5)
            for n in range(30)
        ]
        fail(store, claims, errors)
        for claim, error in zip(claims, errors, strict=True):
            given.setdefault(claim.id, []).insert(0, error)
    for id, errors in given.items():
        assert list(read(store, id).errors) == list(map(orjson.loads, errors))


@pytest.mark.gate
def test_many_distinct_tracebacks_are_all_kept(store: Store) -> None:
    register_worker(store)
    ids = [id for _ in range(3) for id in put(store, *(a_job() for _ in range(400)))]
    fail(store, take_all(store), [error_with_traceback(1000 + n, "x") for n in range(1200)])
    lines = {str(orjson.loads(error_with_traceback(1000 + n, "x"))["trace"]) for n in range(1200)}
    assert {str(read(store, id).errors[0]["trace"]) for id in ids} == lines


@pytest.mark.parametrize("end", ["retry", "bury", "reap"])
@pytest.mark.parametrize("max_attempts", [1, 3])
def test_dead_job_keeps_the_tracebacks_of_all_attempts_for_months(
    backend: Backend, max_attempts: int, end: str
) -> None:
    store = backend.open(RetentionPeriods())
    register_worker(store)
    put(store, "a")
    errors = [error_with_traceback(n, f"try {n}", attempt=n) for n in range(1, max_attempts + 1)]
    for error in errors:
        [claim] = claim_after(store, backend, 20_000)
        if error is not errors[-1] or end == "retry":
            fail(store, [claim], [error], max_attempts=max_attempts)
        elif end == "bury":
            assert store.acknowledge(Q, "w1", [Buried(claim, "dead", error)]) == [ResultCode.OK]
        else:
            assert store.seal(Q, "w1").code is ResultCode.OK
            assert recover(store, "w1", [lost(claim, max_lost=1, error=error)]) == 0
    assert read(store, "a").state is State.DEAD
    for _ in range(3):
        backend.advance(60 * DAY_MS)
        store.promote(Q)
    assert read(store, "a").errors == tuple(map(orjson.loads, reversed(errors)))


def test_job_with_a_long_retry_delay_keeps_its_traceback(store: Store, clock: Backend) -> None:
    register_worker(store)
    put(store, "a")
    fail(store, take_all(store), [error_with_traceback(0, "slow")], delay_ms=365 * DAY_MS)
    clock.advance(200 * DAY_MS)
    store.promote(Q)
    assert read(store, "a").errors == (orjson.loads(error_with_traceback(0, "slow")),)


def all_metadata(backend: Backend, store: Store) -> list[bytes]:
    """Return the attempt metadata of every job that has any."""
    inline = [apart(row, None)[1] for row in redis_hash(backend, store, "rows").values()]
    return [metadata for metadata in (*inline, *redis_hash(backend, store, "notes").values()) if metadata]


def test_identical_tracebacks_are_stored_once(backend: Backend) -> None:
    store = backend.open()
    assert redis_hash(backend, store, "traces") == {}
    register_worker(store)
    put(store, *(a_job() for _ in range(50)))
    for attempt in (1, 2):
        claims = take_all(store) if attempt == 1 else claim_after(store, backend, 20_000)
        fail(store, claims, [error_with_traceback(7, f"text {n}", attempt=attempt) for n in range(50)])
    assert len(redis_hash(backend, store, "traces")) == 2, "one entry for the traceback, and one for the worker"
    assert max(map(len, all_metadata(backend, store))) < 120
    assert len(make_traceback()) > 1000


def test_shared_tracebacks_are_deleted_with_age_and_with_the_last_job(backend: Backend) -> None:
    store = backend.open()
    assert redis_hash(backend, store, "traces") == {}
    register_worker(store)
    put(store, *(NewJob(f"j{n}", b'{"job":"h"}') for n in range(2)))
    first, second = take_all(store)
    fail(store, [first], [error_with_traceback(1, "x")])
    backend.advance(100 * DAY_MS)
    fail(store, [second], [error_with_traceback(2, "x")])
    store.promote(Q)
    assert len(redis_hash(backend, store, "traces")) == 2, "entries last used a hundred days ago are deleted"
    for job in [*store.jobs(Q, State.PENDING).jobs, *store.jobs(Q, State.DELAYED).jobs]:
        store.cancel(Q, [job.id])
    put(store, "dead")
    fail(store, take_all(store), [error_with_traceback(3, "x")], max_attempts=1)
    store.promote(Q)
    assert read(store, "dead").errors == (orjson.loads(error_with_traceback(3, "x")),)
    assert redis_hash(backend, store, "traces") == {}
    client = backend._servers.get(backend.kind).client
    assert not client.exists(f"{backend.opened[store]}:{{{Q}}}:traced")


@pytest.mark.gate
def test_old_tracebacks_seen_only_once_make_room_for_new_ones(backend: Backend) -> None:
    store = backend.open()
    assert redis_hash(backend, store, "traces") == {}
    register_worker(store)
    for first in (0, 800, 1600):
        for _ in range(2):
            put(store, *(a_job() for _ in range(400)))
        fail(store, take_all(store), [error_with_traceback(first + n, "x") for n in range(800)], delay_ms=3_600_000)
    assert len(redis_hash(backend, store, "traces")) == 3000
    backend.advance(3 * DAY_MS)
    for _ in range(3):
        store.promote(Q)
    claims = take_all(store)
    fail(store, claims, [error_with_traceback(5000, f"text {n}", attempt=2) for n in range(len(claims))])
    traces = redis_hash(backend, store, "traces")
    assert sum(b"line 500000" in trace for trace in traces.values()) == 1
    assert max(len(metadata.split(b"\n")[1]) for metadata in all_metadata(backend, store)) < 120
