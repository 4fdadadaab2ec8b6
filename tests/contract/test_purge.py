"""Deleting jobs by state and id."""

import pytest

from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.store import Store
from batchq.job import Completed
from tests.support.operations import (
    Q,
    a_job,
    acknowledge_one,
    active,
    listed,
    nonzero,
    put,
    put_in_state,
    register_worker,
    snapshot,
    take,
    totals,
)

STATES = [State.PENDING, State.DELAYED, State.COMPLETED, State.DEAD]


@pytest.mark.parametrize("state", STATES)
def test_purge_deletes_the_job_and_counts_it_only_if_unfinished(store: Store, state: State) -> None:
    register_worker(store)
    put_in_state(store, state)
    before = totals(store)
    assert store.purge(Q, state, ["a"]) == 1
    assert store.get(Q, "a") is None
    unfinished = state in (State.PENDING, State.DELAYED)
    assert totals(store) == {**before, "purged": 1 if unfinished else 0}


@pytest.mark.parametrize("state", STATES)
@pytest.mark.parametrize(
    "named", [State.PENDING, State.DELAYED, State.ACTIVE, State.COMPLETED, State.DEAD, State.CANCELLED]
)
def test_only_jobs_of_the_named_state_are_purged(store: Store, state: State, named: State) -> None:
    if named is state:
        named = State.CANCELLED
    register_worker(store)
    put_in_state(store, state)
    before = snapshot(store)
    assert store.purge(Q, named, ["a"]) == 0
    assert snapshot(store) == before


def test_active_jobs_are_never_purged(store: Store) -> None:
    register_worker(store)
    claim = active(store, "a")
    before = snapshot(store)
    for state in (*STATES, State.ACTIVE):
        assert store.purge(Q, state, ["a"]) == 0
    assert snapshot(store) == before
    assert acknowledge_one(store, Completed(claim)) is ResultCode.OK


def test_purge_does_not_count_unknown_or_repeated_ids(store: Store) -> None:
    put(store, *(a_job(f"a{n}", priority=n % 3) for n in range(9)))
    left = [id for id in listed(store, State.PENDING) if id not in ("a1", "a3", "a8")]
    assert store.purge(Q, State.PENDING, ["a3", "nobody", "a1", "a3", "a8"]) == 3
    assert listed(store, State.PENDING) == left
    assert totals(store)["purged"] == 3


def test_reused_id_of_a_purged_job_starts_without_attempts_or_errors(store: Store) -> None:
    register_worker(store)
    put_in_state(store, State.DEAD)
    assert store.purge(Q, State.DEAD, ["a"]) == 1
    claim = active(store, "a")
    assert (claim.token, claim.forgiven, claim.attempt) == (1, 0, 1)
    job = store.get(Q, "a")
    assert job is not None
    assert (job.errors, job.priority) == ((), 0)


def test_reused_id_of_a_purged_job_does_not_inherit_its_priority(store: Store) -> None:
    put(store, a_job("a", priority=9), "b")
    store.purge(Q, State.PENDING, ["a"])
    put(store, "a")
    assert listed(store, State.PENDING) == ["b", "a"]


def test_purge_accepts_more_ids_than_fit_one_store_call(store: Store) -> None:
    ids = [f"a{n}" for n in range(1100)]
    store.enqueue(Q, [a_job(id) for id in ids])
    assert store.purge(Q, State.PENDING, ids[:1050]) == 1050
    assert listed(store, State.PENDING) == ids[1050:]


def test_purge_without_ids_changes_nothing(store: Store) -> None:
    register_worker(store)
    assert store.purge(Q, State.DEAD, []) == 0
    assert take(store) == []
    assert nonzero(store) == {}
