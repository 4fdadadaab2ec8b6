"""Job ids, fencing, due times and cleanup in the SQL engine."""

import sqlite3
from collections.abc import Iterator
from pathlib import Path

import pytest

from batchq.core.formats.states import ResultCode
from batchq.core.storage.gates import Admission, LimiterSpec
from batchq.core.util.clock import ManualClock
from batchq.job import Completed, IdempotencyKey, NewJob, Retried, pack_row
from batchq.spool import SpoolStore
from batchq.stores.memory import MemoryStore
from tests.support.spools import LEASE_MS, Q, a_job, check_counters, claim_all


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "s"


@pytest.fixture
def store(path: Path) -> Iterator[SpoolStore]:
    opened = SpoolStore(path)
    yield opened
    opened.close()


def test_stale_worker_cannot_complete_a_new_job_with_the_same_id(store: SpoolStore, path: Path) -> None:
    store.enqueue(Q, [a_job("a")])
    [late] = claim_all(store, "sleeper")
    [held] = store.seal(Q, "sleeper").claims
    assert store.acknowledge(Q, "sleeper", [_released(held)]) == [ResultCode.OK]
    assert store.reap(Q, "sleeper") == 0
    [second] = claim_all(store, "other")
    assert store.acknowledge(Q, "other", [Completed(second)]) == [ResultCode.OK]
    store.enqueue(Q, [a_job("a")])
    [newer] = store.claim(Q, "other", 1, 0).claims
    assert newer.token == late.token == 1
    assert store.acknowledge(Q, "sleeper", [Completed(late)]) == [ResultCode.STALE]
    assert store.stats(Q).totals["fenced"] == 1
    assert store.acknowledge(Q, "other", [Completed(newer)]) == [ResultCode.OK]
    check_counters(path)


def _released(claim: object) -> object:
    from batchq.job import Released

    return Released(claim)  # type: ignore[arg-type]


def test_reused_row_number_does_not_inherit_the_errors_of_a_purged_job(store: SpoolStore) -> None:
    from batchq.core.formats.states import State
    from batchq.job import Buried

    store.enqueue(Q, [a_job("a")])
    [claim] = claim_all(store, "w1")
    store.acknowledge(Q, "w1", [Buried(claim, "bad", b'{"error":"boom"}')])
    assert store.purge(Q, State.DEAD, ["a"]) == 1
    store.enqueue(Q, [a_job("b")])
    job = store.get(Q, "b")
    assert job is not None
    assert (job.errors, job.reason) == ((), "")


def test_completed_jobs_leave_no_error_or_limiter_rows(store: SpoolStore, path: Path) -> None:
    store.enqueue(Q, [a_job(name) for name in "abcd"])
    a, b, c, d = claim_all(store, "w1")
    store.acknowledge(Q, "w1", [Retried(a, 0, 9, b'{"error":"boom"}')])
    limit = LimiterSpec("one", limit=1)
    codes = store.admit(Q, "w1", [Admission(claim, (limit,)) for claim in (b, c)])
    assert codes == [ResultCode.OK, ResultCode.PARKED]
    assert store.acknowledge(Q, "w1", [Completed(b), Completed(d)]) == [ResultCode.OK] * 2
    # Claim the rest as a worker whose handler no longer has the limiter.
    store.promote(Q)
    done = []
    while claims := store.claim(Q, "w1", 1, 0).claims:
        assert store.acknowledge(Q, "w1", [Completed(claims[0])]) == [ResultCode.OK]
        done.append(claims[0].id)
    assert sorted(done) == ["a", "c"]
    db = sqlite3.connect(path / "queue.db")
    left = {table: db.execute(f"SELECT count(*) FROM {table}").fetchone()[0] for table in ("job", "note", "guest")}
    db.close()
    assert left == {"job": 0, "note": 0, "guest": 0}


@pytest.mark.gate
def test_promote_deletes_expired_idempotency_keys_and_remembered_ids(path: Path) -> None:
    from batchq.core.storage.store import RetentionPeriods
    from batchq.core.util.clock import ManualClock

    clock = ManualClock()
    retention = RetentionPeriods(idempotency_ttl_ms=10_000, remember_ms=10_000)
    store = SpoolStore(path, clock=clock, retention=retention, durability="process")
    for n in range(2500):
        store.enqueue(Q, [a_job(f"old{n}", given=True)], IdempotencyKey(f"old{n}", 1))
    while claims := claim_all(store, "w1"):
        store.acknowledge(Q, "w1", [Completed(claim) for claim in claims])
    clock.advance(9_000)
    store.enqueue(Q, [a_job("new", given=True)], IdempotencyKey("new", 1))
    store.acknowledge(Q, "w1", [Completed(claim) for claim in store.claim(Q, "w1", 1, 0).claims])
    clock.advance(2_000)
    for _ in range(6):
        store.promote(Q)
    query = store._database.query
    assert query("SELECT lane FROM mark") == [("new",)]
    assert query("SELECT id FROM gone") == [("new",)]
    store.close()
    check_counters(path)


def test_large_enqueue_without_an_idempotency_key_keeps_its_order(store: SpoolStore, path: Path) -> None:
    ids = [f"j{n:05d}" for n in range(3210)]
    assert store.enqueue(Q, [a_job(id) for id in ids]).codes == [ResultCode.OK] * len(ids)
    got: list[str] = []
    store.register(Q, "w1", LEASE_MS)
    while claims := store.claim(Q, "w1", 480, len(got)).claims:
        got += [claim.id for claim in claims]
    assert got == ids
    check_counters(path)


def test_each_duplicate_id_in_one_enqueue_is_detected(store: SpoolStore, path: Path) -> None:
    store.enqueue(Q, [a_job("gone", given=True)])
    store.acknowledge(Q, "w1", [Completed(claim) for claim in claim_all(store, "w1")])
    store.enqueue(Q, [a_job("stored")])
    batch = [
        a_job("x"),
        a_job("stored"),
        a_job("later", delay_ms=60_000),
        a_job("x"),
        a_job("gone", given=True),
        a_job("later"),
        a_job("y"),
    ]
    codes = store.enqueue(Q, batch).codes
    assert [code is ResultCode.OK for code in codes] == [True, False, True, False, False, False, True]
    assert store.stats(Q).counts["delayed"] == 1
    assert [claim.id for claim in store.claim(Q, "w1", 9, 0).claims] == ["stored", "x", "y"]
    check_counters(path)


def test_due_time_is_exactly_one_delay_after_the_enqueue_time(monkeypatch):
    clock = ManualClock()
    store = MemoryStore(clock=clock)
    monkeypatch.setattr(store._database, "check_room", lambda: clock.advance(4))
    store.enqueue("mail", [NewJob("a", pack_row("send"), delay_ms=1500)])
    job = store.get("mail", "a")
    assert job.since_ms - job.enqueued_ms == 1500
