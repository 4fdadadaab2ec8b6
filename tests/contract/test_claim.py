"""Claiming pending jobs, and the fencing token of each claim."""

import pytest

from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.store import Store
from batchq.job import Claims, Completed, Released, pack_row
from tests.support.operations import (
    Q,
    a_job,
    acknowledge_one,
    active,
    listed,
    nonzero,
    put,
    put_in_state,
    read,
    register_worker,
    retried,
    snapshot,
    take,
    totals,
)
from tests.support.stores import Backend


def test_first_claim_returns_the_job_with_token_one(store: Store) -> None:
    register_worker(store)
    row = pack_row("send", [1])
    put(store, a_job("a", row=row))
    reply = store.claim(Q, "w1", 1, 0)
    assert reply.code is ResultCode.OK
    [claim] = reply.claims
    assert (claim.queue, claim.id, claim.token, claim.attempt) == (Q, "a", 1, 1)
    assert (claim.forgiven, claim.crashes, claim.lost) == (0, 0, 0)
    assert claim.row.endswith(row[1:])
    job = read(store, "a")
    assert (job.state, job.attempts, job.worker) == (State.ACTIVE, 1, "w1")


def test_unregistered_worker_gets_nothing(store: Store) -> None:
    put(store, "a")
    before = snapshot(store)
    assert store.claim(Q, "nobody", 1, 0) == Claims(ResultCode.UNKNOWN)
    assert snapshot(store) == before


def test_sealed_worker_gets_nothing(store: Store) -> None:
    register_worker(store)
    put(store, "a")
    store.seal(Q, "w1")
    before = snapshot(store)
    assert store.claim(Q, "w1", 1, 0) == Claims(ResultCode.SEALED)
    assert snapshot(store) == before


def test_claim_returns_at_most_the_requested_number_of_jobs(store: Store) -> None:
    register_worker(store)
    ids = put(store, *(f"a{n}" for n in range(7)))
    assert [claim.id for claim in take(store, want=3)] == ids[:3]
    assert [claim.id for claim in take(store, want=10)] == ids[3:]
    assert take(store, want=10) == []


def test_claim_from_an_unknown_queue_succeeds_with_no_jobs(store: Store) -> None:
    register_worker(store, queue="unseen")
    assert store.claim("unseen", "w1", 5, 0) == Claims(ResultCode.OK)


def test_claims_of_two_workers_share_no_job(store: Store) -> None:
    register_worker(store, "w1")
    register_worker(store, "w2")
    ids = put(store, *(f"a{n}" for n in range(10)))
    one, two = take(store, "w1", 4), take(store, "w2", 4)
    assert [claim.id for claim in (*one, *two)] == ids[:8]


def test_higher_priority_is_claimed_first_even_if_enqueued_later(store: Store) -> None:
    register_worker(store)
    put(store, a_job("low", priority=-1), a_job("plain"), a_job("high", priority=1))
    assert [claim.id for claim in take(store, want=2)] == ["high", "plain"]
    put(store, a_job("top", priority=100))
    assert [claim.id for claim in take(store, want=2)] == ["top", "low"]


def test_token_grows_by_one_with_each_claim(store: Store, clock: Backend) -> None:
    register_worker(store)
    claim = active(store, "a")
    for token in range(2, 6):
        assert acknowledge_one(store, Released(claim)) is ResultCode.OK
        [claim] = take(store)
        assert (claim.token, claim.forgiven, claim.attempt) == (token, token - 1, 1)
    for attempt in range(2, 5):
        assert acknowledge_one(store, retried(claim, 10_000, max_attempts=99)) is ResultCode.OK
        clock.advance(20_000)
        [claim] = take(store)
        assert (claim.token, claim.attempt) == (attempt + 4, attempt)


@pytest.mark.parametrize("held", [0, 1, 3, 480])
def test_wrong_held_count_returns_the_held_claims_and_no_new_jobs(store: Store, held: int) -> None:
    """This is how a worker recovers from a lost reply."""
    register_worker(store, "w1")
    register_worker(store, "w2")
    put(store, "a", "b", "c", "d")
    mine = take(store, "w1", 2)
    take(store, "w2", 1)
    before = snapshot(store)
    reply = store.claim(Q, "w1", 5, held)
    assert reply.code is ResultCode.HELD
    assert {(claim.id, claim.token, claim.row) for claim in reply.claims} == {(c.id, c.token, b"") for c in mine}
    assert snapshot(store) == before
    assert [claim.id for claim in store.claim(Q, "w1", 5, 2).claims] == ["d"]


def test_worker_that_lost_its_claims_gets_an_empty_held_list(store: Store) -> None:
    register_worker(store)
    put(store, "a")
    assert store.claim(Q, "w1", 1, 2) == Claims(ResultCode.HELD)


def test_claims_from_the_held_list_can_be_released(store: Store) -> None:
    register_worker(store)
    put(store, "a", "b")
    take(store, want=2)
    reply = store.claim(Q, "w1", 1, 0)
    assert store.acknowledge(Q, "w1", [Released(claim) for claim in reply.claims]) == [ResultCode.OK, ResultCode.OK]
    assert sorted(claim.id for claim in take(store, want=2)) == ["a", "b"]


def test_acknowledged_claims_no_longer_count_as_held(store: Store) -> None:
    register_worker(store)
    put(store, *(f"a{n}" for n in range(6)))
    claims = take(store, want=3)
    store.acknowledge(Q, "w1", [Completed(claim) for claim in claims[:2]])
    assert store.claim(Q, "w1", 1, 1).code is ResultCode.OK


@pytest.mark.parametrize("priority", [0, 3])
def test_id_without_job_data_is_dropped_and_counted(store: Store, backend: Backend, priority: int) -> None:
    register_worker(store)
    put(store, *(a_job(id, priority=priority) for id in ("a", "b", "c")))
    backend.lose_row(store, Q, "b")
    claims = take(store, want=3)
    assert [claim.id for claim in claims] == ["a", "c"]
    assert nonzero(store) == {"enqueued": 3, "dropped": 1}
    assert store.get(Q, "b") is None
    put(store, "b")
    assert [claim.token for claim in take(store)] == [1]


def test_claim_from_a_paused_queue_returns_paused(store: Store) -> None:
    register_worker(store)
    put(store, "a")
    store.pause(Q)
    before = snapshot(store)
    assert store.claim(Q, "w1", 1, 0) == Claims(ResultCode.PAUSED)
    assert snapshot(store) == before


def test_claim_promotes_due_jobs_behind_those_already_pending(store: Store, clock: Backend) -> None:
    register_worker(store)
    put(store, a_job("later", delay_ms=30_000), a_job("first", delay_ms=10_000))
    put(store, "ready")
    clock.advance(60_000)
    assert [claim.id for claim in take(store, want=5)] == ["ready", "first", "later"]
    assert totals(store)["promoted"] == 2


def test_claim_promotes_as_many_jobs_as_it_wants(store: Store, clock: Backend) -> None:
    register_worker(store)
    put(store, *(a_job(f"j{n}", delay_ms=10_000) for n in range(150)))
    clock.advance(60_000)
    assert len(take(store, want=128)) == totals(store)["promoted"] == 128


def test_delayed_job_is_not_claimed_early(store: Store, clock: Backend) -> None:
    register_worker(store)
    put(store, a_job("a", delay_ms=30_000))
    clock.advance(20_000)
    assert take(store, want=5) == []
    due_ms = read(store, "a").since_ms
    clock.advance(20_000)
    [claim] = take(store, want=5)
    assert claim.id == "a"
    assert store.now_ms() >= due_ms


@pytest.mark.parametrize("state", [State.DELAYED, State.ACTIVE, State.COMPLETED, State.DEAD])
def test_only_pending_jobs_are_claimed(store: Store, state: State) -> None:
    register_worker(store, "w1")
    register_worker(store, "w2")
    put_in_state(store, state, worker="w1")
    assert take(store, "w2", 5) == []
    assert listed(store, state) == ["a"]
