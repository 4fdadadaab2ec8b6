"""Rates that count the costs of jobs instead of their number."""

import random

import pytest

from batchq.core.formats.record import with_policy
from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.gates import Admission, LimiterSpec
from batchq.core.storage.overrides import Override
from batchq.job import Buried, Completed, Released
from tests.contract.admissions import acknowledge, claim_and_admit, failed, limiter_state
from tests.support.operations import Q, a_job, an_error, listed, put, read, register_worker, take
from tests.support.variants import seeds

TOKENS = LimiterSpec("tokens", rate=100, period_ms=60_000, cost=0)
WINDOW_MS = 60_100


@pytest.fixture(autouse=True)
def worker(store, clock):
    """Register a worker, long enough ago that it does not look like a deployment."""
    register_worker(store, lease_ms=10**9)
    clock.advance(600_001)


def in_group(job_id, group, **options):
    job = a_job(job_id, **options)
    return job._replace(row=with_policy(job.row, {"group": group, "weight": 1})) if group else job


def ask(store, claims, *limiters, again=False):
    """Request admission. A job's id is a letter followed by its cost."""
    admissions = [
        Admission(claim, tuple(one if one.cost is None else one._replace(cost=int(claim.id[1:])) for one in limiters))
        for claim in claims
    ]
    return store.admit(Q, "w1", admissions, again=again)


def run(store, *limiters):
    """Run every job that can start now, and return their ids."""
    ran = []
    store.promote(Q)
    while claims := take(store, want=100):
        for claim, code in zip(claims, ask(store, claims, *(limiters or [TOKENS])), strict=True):
            if code is ResultCode.OK:
                ran.append(claim.id)
                acknowledge(store, Completed(claim))
    return ran


def test_waiting_job_is_woken_when_enough_of_the_window_has_passed(store, clock):
    for job_id in ("a30", "b30", "c40"):
        put(store, job_id)
        assert run(store) == [job_id]
        clock.advance(1000)
    put(store, "d50", "e10", "f1")
    assert run(store) == []
    assert read(store, "d50").since_ms - store.now_ms() == WINDOW_MS - 2000
    assert limiter_state(store, "tokens")[2:] == (3, "closed", 0, 0, 0, 100, 60_000)
    clock.advance(WINDOW_MS - 2001)
    assert run(store) == []
    clock.advance(1)
    assert run(store) == ["d50", "e10"]
    assert read(store, "f1").attempts == 1


@pytest.mark.gate
def test_costly_job_waits_for_more_admissions_than_one_call_reads(store, clock):
    wide = TOKENS._replace(rate=150)
    for n in range(150):
        put(store, f"{chr(0x100 + n)}1")
        assert len(run(store, wide)) == 1
        clock.advance(10)
    put(store, "x150")
    assert run(store, wide) == []
    for _ in range(2):
        clock.advance(read(store, "x150").since_ms - store.now_ms())
        ran = run(store, wide)
    assert ran == ["x150"]


def test_free_job_starts_in_a_full_window(store):
    put(store, "a100", "b0", "c1")
    assert run(store) == ["a100", "b0"]


@pytest.mark.parametrize("has_waited", [False, True])
@pytest.mark.parametrize("is_woken", [False, True])
def test_cheap_job_does_not_take_the_room_of_a_costly_one(store, clock, is_woken, has_waited):
    put(store, "a10", "x100")
    assert run(store) == ["a10"]
    # Another group has its own line, and a job that has waited at another limiter has a position.
    put(store, in_group("b1", "other"))
    if has_waited:
        store.trip(Q, "other", 1)
        assert ask(store, take(store), LimiterSpec("other", threshold=1, reset_ms=1), TOKENS) == [ResultCode.PARKED]
        clock.advance(2)
        store.promote(Q)
    [cheap] = take(store)
    if is_woken:
        clock.advance(WINDOW_MS)
        store.promote(Q)
    assert ask(store, [cheap], TOKENS) == [ResultCode.PARKED]
    clock.advance(0 if is_woken else WINDOW_MS)
    assert run(store) == ["x100"]
    clock.advance(WINDOW_MS)
    assert run(store) == ["b1"]


def test_higher_priority_passes_a_costly_job(store):
    put(store, "a10", "x100")
    run(store)
    put(store, a_job("b5", priority=1))
    assert run(store) == ["b5"]


def test_cancelled_costly_job_lets_the_next_ones_start(store):
    put(store, "a10", "x100", "b5")
    assert run(store) == ["a10"]
    store.cancel(Q, ["x100"])
    assert run(store) == ["b5"]


def test_resent_admission_is_counted_once(store):
    put(store, "a60", "b40")
    a, b = take(store, want=2)
    assert ask(store, [a], TOKENS) == ask(store, [a], TOKENS, again=True) == ask(store, [b], TOKENS) == [ResultCode.OK]


def test_job_that_waits_at_a_later_limiter_spends_nothing(store):
    store.trip(Q, "circuit", 10_000)
    put(store, "a100")
    assert run(store, TOKENS, LimiterSpec("circuit", threshold=1, reset_ms=1)) == []
    put(store, "b100")
    assert run(store) == ["b100"]


def test_probe_waits_for_its_cost(store, clock):
    guarded = TOKENS._replace(threshold=1, reset_ms=1000)
    put(store, "a60", "b60")
    claims = take(store, want=2)
    ask(store, claims, guarded)
    acknowledge(store, failed(claims[0], max_attempts=1)._replace(delay_ms=10**7))
    clock.advance(1000)
    assert run(store, guarded) == []
    clock.advance(WINDOW_MS)
    assert run(store, guarded) == ["b60"]


def test_cost_above_the_rate_is_refused_and_left_to_the_worker(store):
    put(store, "a101", "b100")
    claims = take(store, want=2)
    assert ask(store, claims, TOKENS) == [ResultCode.REFUSED, ResultCode.OK]
    assert ask(store, claims, TOKENS, again=True) == [ResultCode.REFUSED, ResultCode.OK]
    assert acknowledge(store, Buried(claims[0], "too_costly", an_error())) is ResultCode.OK


def test_waiting_job_above_a_lowered_rate_does_not_block_its_line(store):
    put(store, "a10", "x100", "b5")
    run(store)
    store.override(Q, "tokens", Override(rate=50, period_ms=60_000), "tokens")
    assert ask(store, take(store, want=2), TOKENS) == [ResultCode.REFUSED, ResultCode.OK]


def test_raised_rate_admits_a_cost_above_that_of_the_code(store):
    store.override(Q, "tokens", Override(rate=500, period_ms=60_000), "tokens")
    put(store, "a400", "b100", "c1")
    assert run(store) == ["a400", "b100"]


def test_jobs_that_waited_before_the_limit_had_a_cost_are_counted(store, clock):
    put(store, "a60", "b60", "c60")
    [first] = claim_and_admit(store, LimiterSpec("tokens", rate=1, period_ms=60_000))
    acknowledge(store, Completed(first))
    for job_id in ("b60", "c60"):
        clock.advance(WINDOW_MS)
        assert run(store) == [job_id]


def test_idle_limiter_leaves_nothing_behind(store, backend, clock):
    put(store, "a60", "b60")
    for _ in range(3):
        run(store)
        clock.advance(WINDOW_MS + 1)
    assert backend.limiter_entries(store, Q) == 0


@pytest.mark.gate
@pytest.mark.parametrize("seed", seeds(4, in_gate=1))
def test_two_quotas_and_a_concurrency_limit_hold_and_every_job_runs(store, clock, seed):
    rng, names = random.Random(seed), (chr(0x100 + n) for n in range(1000))
    limiters = rng.sample(
        [TOKENS, TOKENS._replace(name="daily", rate=250, period_ms=200_000), LimiterSpec("two", limit=2)], 3
    )
    claimed, running, starts, enqueued = [], [], [], 0
    for _ in range(3000):
        if enqueued < 40 and rng.random() < 0.3:
            cost, group = rng.choice((0, 1, 5, 30, 100)), rng.choice(("", "g", "h"))
            enqueued += len(put(store, in_group(f"{next(names)}{cost}", group, priority=int(rng.random() < 0.1))))
        claimed += take(store, want=rng.randint(1, 3))
        if claimed and ask(store, [claim := claimed.pop(0)], *limiters) == [ResultCode.OK]:
            running.append(claim)
            starts.append((store.now_ms(), int(claim.id[1:])))
            for one in limiters:
                assert sum(cost for at_ms, cost in starts if at_ms > store.now_ms() - one.period_ms) <= one.rate
        if running and rng.random() < 0.5:
            acknowledge(store, Completed(running.pop(0)))
        if len(starts) == 40:
            break
        # Time passes only when nothing is left to do, so jobs that wake each other forever would fail the test.
        if not (claimed or running or listed(store, State.PENDING)):
            clock.advance(rng.choice((1000, 30_000)))
            store.promote(Q)
    assert len(starts) == 40


def test_cost_stays_spent_if_over_a_hundred_admissions_have_followed(store):
    tokens = TOKENS._replace(rate=101, cost=1)
    put(store, *map(str, range(101)))
    first, *_ = claim_and_admit(store, tokens, want=101)
    acknowledge(store, Released(first, refund=(1,)))
    assert claim_and_admit(store, tokens) == []
