"""Requests too large for one store call, which are split or refused before anything is written."""

import pytest

from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.store import MAX_BYTES, MAX_JOBS, Store
from batchq.job import Completed, IdempotencyKey, pack_row
from tests.support.operations import (
    OUTCOMES,
    Q,
    a_job,
    listed,
    put,
    read,
    register_worker,
    retried,
    snapshot,
    take_all,
    totals,
)
from tests.support.stores import Backend

LARGE = 900 * 1024


@pytest.mark.parametrize("count", [1, MAX_JOBS, MAX_JOBS + 1, 2 * MAX_JOBS, 1501])
def test_any_number_of_jobs_is_enqueued_claimed_and_completed_in_order(store: Store, count: int) -> None:
    register_worker(store)
    ids = [f"j{n}" for n in range(count)]
    assert store.enqueue(Q, [a_job(id) for id in ids]).codes == [ResultCode.OK] * count
    assert listed(store, State.PENDING) == ids
    claims = take_all(store, want=2000)
    assert [claim.id for claim in claims] == ids
    assert store.acknowledge(Q, "w1", [Completed(claim) for claim in claims]) == [ResultCode.OK] * count
    assert totals(store)["completed"] == count


@pytest.mark.parametrize("outcome_name", OUTCOMES)
def test_large_acknowledgement_returns_a_code_for_every_outcome(store: Store, outcome_name: str) -> None:
    register_worker(store)
    ids = [f"j{n}" for n in range(1001)]
    store.enqueue(Q, [a_job(id) for id in ids])
    claims = take_all(store)
    store.acknowledge(Q, "w1", [Completed(claims[700])])
    codes = store.acknowledge(Q, "w1", [OUTCOMES[outcome_name](claim) for claim in claims])
    assert codes == [ResultCode.OK] * 700 + [ResultCode.STALE] + [ResultCode.OK] * 300
    assert listed(store, State.ACTIVE) == []


@pytest.mark.gate
def test_call_with_an_idempotency_key_is_limited_to_max_jobs(store: Store) -> None:
    assert (
        store.enqueue(Q, [a_job(f"j{n}") for n in range(MAX_JOBS)], IdempotencyKey("stream", 1)).codes
        == [ResultCode.OK] * MAX_JOBS
    )
    before = snapshot(store)
    with pytest.raises(ValueError, match="exceed the limit for one store call"):
        store.enqueue(Q, [a_job(f"k{n}") for n in range(MAX_JOBS + 1)], IdempotencyKey("stream", 2))
    assert snapshot(store) == before
    assert store.enqueue(Q, [a_job("k0")], IdempotencyKey("stream", 2)).codes == [ResultCode.OK]


def test_call_with_an_idempotency_key_is_limited_to_max_bytes_or_one_job(store: Store) -> None:
    row = pack_row("send", ["x" * LARGE])
    with pytest.raises(ValueError, match="exceed the limit for one store call"):
        store.enqueue(Q, [a_job("a", row=row), a_job("b", row=row)], IdempotencyKey("stream", 1))
    assert listed(store, State.PENDING) == []
    larger = pack_row("send", ["x" * (MAX_BYTES * 3 // 2)])
    assert store.enqueue(Q, [a_job("a", row=larger)], IdempotencyKey("stream", 1)).codes == [ResultCode.OK]
    assert len(read(store, "a").args[0]) == MAX_BYTES * 3 // 2


def test_jobs_exceeding_max_bytes_together_are_enqueued_claimed_and_retried(store: Store, clock: Backend) -> None:
    register_worker(store)
    ids = [f"j{n}" for n in range(6)]
    jobs = [a_job(id, row=pack_row("send", [id * (LARGE // 2)])) for id in ids]
    assert store.enqueue(Q, jobs).codes == [ResultCode.OK] * 6
    claims = take_all(store, want=10)
    assert [claim.id for claim in claims] == ids
    for claim, job in zip(claims, jobs, strict=True):
        assert claim.row.endswith(job.row[1:])
    assert store.acknowledge(Q, "w1", [retried(claim) for claim in claims]) == [ResultCode.OK] * 6
    clock.advance(20_000)
    assert [claim.id for claim in take_all(store, want=10)] == ids
    sealed = store.seal(Q, "w1")
    assert sorted(len(claim.row) for claim in sealed.claims) == sorted(len(claim.row) for claim in claims)


def test_large_results_are_kept_whole(store: Store) -> None:
    register_worker(store)
    put(store, "a", "b", "c")
    claims = take_all(store)
    outcomes = [Completed(claim, b'"' + claim.id.encode() * LARGE + b'"', 600_000) for claim in claims]
    assert store.acknowledge(Q, "w1", outcomes) == [ResultCode.OK] * 3
    for id in ("a", "b", "c"):
        assert read(store, id).result == id * LARGE


def test_renew_accepts_more_workers_than_fit_one_store_call(store: Store, clock: Backend) -> None:
    workers = [register_worker(store, f"w{n}") for n in range(600)]
    put(store, "a")
    [claim] = store.claim(Q, "w577", 1, 0).claims
    store.cancel(Q, ["a"])
    clock.advance(5_000)
    renewal = store.renew(Q, workers, 15_000)
    assert renewal.codes == (ResultCode.OK,) * 600
    assert renewal.to_cancel == (("w577", "a", claim.token),)


def test_claim_returns_at_most_max_bytes_or_one_job(store: Store) -> None:
    register_worker(store)
    given = {
        "p1": (5, 600),
        "p2": (5, 300),
        "p3": (5, 300),
        "n1": (0, 1200),
        "n2": (0, 10),
        "l1": (-5, 900),
        "l2": (-5, 1),
    }
    for id, (priority, kib) in given.items():
        put(store, a_job(id, row=pack_row("send", ["x" * (kib << 10)]), priority=priority))
    assert listed(store, State.PENDING) == list(given)
    replies: list[list[str]] = []
    while claims := store.claim(Q, "w1", MAX_JOBS, sum(map(len, replies))).claims:
        assert len(claims) == 1 or sum(len(claim.row) for claim in claims) <= MAX_BYTES
        replies.append([claim.id for claim in claims])
        assert listed(store, State.PENDING) == list(given)[sum(map(len, replies)) :]
    assert replies == [["p1", "p2"], ["p3"], ["n1"], ["n2", "l1", "l2"]]
