"""A job that is admitted and then released keeps its place in front of the jobs that wait for its limiters."""

import pytest

from batchq.core.formats.states import ResultCode
from batchq.core.storage.gates import LimiterSpec
from batchq.job import Completed, Released, Snoozed
from tests.contract.admissions import acknowledge, claim_and_admit, failed, ids, request_admission
from tests.support.operations import Q, a_job, put, register_worker, take

THREE = LimiterSpec("three", limit=3)
LOCK = LimiterSpec("lock", limit=1)
CIRCUIT = LimiterSpec("circuit", threshold=1, reset_ms=1000)


@pytest.fixture(autouse=True)
def worker(store):
    register_worker(store)


def release(store, claims, refund=()):
    outcomes = [Released(claim, refund=refund) for claim in claims]
    assert store.acknowledge(Q, "w1", outcomes) == [ResultCode.OK] * len(claims)


def run_all(store, *limiters):
    """Complete the jobs one at a time until none is pending, and return their ids."""
    started = []
    while claims := take(store):
        if request_admission(store, claims, *limiters) == [ResultCode.OK]:
            started += ids(claims)
            acknowledge(store, Completed(*claims))
    return started


def test_woken_jobs_run_before_the_backlog_of_a_circuit(store):
    names = [f"job{n}" for n in range(130)]
    store.trip(Q, CIRCUIT.name, 60_000)
    put(store, *names)
    assert claim_and_admit(store, CIRCUIT, want=130) == []
    store.mend(Q, CIRCUIT.name)
    release(store, claim_and_admit(store, CIRCUIT, want=6))
    assert run_all(store, CIRCUIT) == names


@pytest.mark.parametrize("limiters", [[THREE], [CIRCUIT, THREE], [CIRCUIT._replace(keeps_turn=True), THREE]])
def test_jobs_that_never_waited_run_before_those_that_came_later(store, limiters):
    put(store, *"abcdefgh")
    release(store, claim_and_admit(store, *limiters))
    assert run_all(store, *limiters) == list("abcdefgh")


def test_place_is_kept_through_a_release_before_the_next_admission(store):
    put(store, *"abcdefgh")
    release(store, claim_and_admit(store, THREE))
    release(store, take(store, want=3))
    assert run_all(store, THREE) == list("abcdefgh")


@pytest.mark.parametrize("cost", [None, 1])
def test_job_that_missed_its_start_uses_the_rate_that_it_gave_back(store, cost):
    rate = LimiterSpec("rate", rate=2, period_ms=60_000, cost=cost)
    put(store, *"abcdef")
    release(store, claim_and_admit(store, rate), refund=(cost or 0,))
    assert run_all(store, rate) == ["a", "b"]


def test_job_without_room_waits_at_the_front(store, clock):
    rate = LimiterSpec("rate", rate=2, period_ms=1000)
    put(store, *"abcdef")
    release(store, claim_and_admit(store, rate))
    assert run_all(store, rate) == []
    assert store.monitor().waiting(Q, "rate", 9) == list("abcdef")
    clock.advance(1101)
    store.promote(Q)
    assert run_all(store, rate) == ["a", "b"]


def test_job_yields_to_a_higher_priority(store):
    put(store, "low")
    running = claim_and_admit(store, LOCK)
    put(store, a_job("high1", priority=1), a_job("high2", priority=1), "later")
    assert claim_and_admit(store, LOCK) == []
    release(store, running)
    assert run_all(store, LOCK) == ["high1", "high2", "low", "later"]


@pytest.mark.parametrize(("priority", "first"), [(1, "woken"), (0, "released"), (-1, "released")])
def test_job_leaves_the_last_permit_only_to_a_woken_job_of_a_higher_priority(store, priority, first):
    put(store, "released")
    running = claim_and_admit(store, LOCK)
    put(store, a_job("woken", priority=priority))
    assert claim_and_admit(store, LOCK) == []
    release(store, running)
    claims = sorted(take(store, want=2), key=lambda claim: claim.id == "woken")
    codes = request_admission(store, claims, LOCK)
    assert [claim.id for claim, code in zip(claims, codes, strict=True) if code is ResultCode.OK] == [first]


@pytest.mark.parametrize("ending", ["failed", "snoozed"])
def test_place_is_lost_with_any_other_outcome(store, clock, ending):
    put(store, *"abcd")
    release(store, claim_and_admit(store, LOCK))
    [claim] = claim_and_admit(store, LOCK, want=1)
    acknowledge(store, failed(claim) if ending == "failed" else Snoozed(claim, 60_000))
    [running] = claim_and_admit(store, LOCK)
    clock.advance(60_001)
    assert claim_and_admit(store, LOCK) == []
    acknowledge(store, Completed(running))
    assert [claim.id, running.id, *run_all(store, LOCK)] == list("abcda")


@pytest.mark.parametrize("ending", ["completed", "cancelled"])
def test_job_leaves_no_record(backend, store, ending):
    put(store, "a")
    release(store, claim_and_admit(store, LOCK))
    if ending == "cancelled":
        store.cancel(Q, ["a"])
    assert run_all(store, LOCK) == ([] if ending == "cancelled" else ["a"])
    assert backend.limiter_entries(store, Q) == 0
