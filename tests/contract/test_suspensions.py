"""A suspension is progress: the job keeps its place, and does not expire halfway."""

import pytest

from batchq import ResultCode, State
from batchq.core.formats.record import pack_row, with_policy
from batchq.core.formats.steps import NEVER_MS, NewSteps, Suspension, new_signal, pack_entry
from batchq.core.storage.gates import LimiterSpec
from batchq.job import Completed, Released, Snoozed
from tests.contract.admissions import claim_and_admit, failed, ids, limiter_state, request_admission
from tests.support.operations import Q, a_job, acknowledge_one, active, put, read, register_worker, retried, take


@pytest.fixture
def store(store):
    register_worker(store)
    return store


def suspend(store, claim, *signals, until_ms=NEVER_MS, **fields):
    store.append_steps(Q, claim.id, NewSteps("w1", claim.token, [pack_entry("continue")]))
    acknowledge_one(store, Snoozed(claim, 0, suspension=Suspension(until_ms, signals, **fields)))


def send(store, job_id):
    store.append_steps(Q, job_id, new_signal("go", None, None))


@pytest.mark.parametrize("priority", [0, 5, -5])
@pytest.mark.parametrize("policy", [None, {"group": "g"}])
def test_resumed_jobs_go_before_the_backlog_of_their_priority_in_order(store, clock, priority, policy):
    row = with_policy(pack_row("send"), policy) if policy else pack_row("send")
    resumed = ["signal", "slept", "slept-longer", "run-now", "signal-later"]
    put(store, *(a_job(name, row=row, priority=priority) for name in reversed(resumed)))
    for claim in take(store, want=5):
        sleep_ms = {"slept": 1000, "slept-longer": 1001}.get(claim.id)
        suspend(store, claim, "go", until_ms=store.now_ms() + sleep_ms if sleep_ms else NEVER_MS)
    put(store, a_job("backlog", row=row, priority=priority), a_job("delayed", row=row, priority=priority, delay_ms=500))
    put(store, a_job("higher", row=row, priority=priority + 1), a_job("lower", row=row, priority=priority - 1))
    send(store, "signal")
    clock.advance(2000)
    store.promote(Q)
    store.expedite(Q, ["run-now"])
    send(store, "signal-later")
    expected = ["higher", *resumed, "backlog", "delayed", "lower"]
    assert [job.id for job in store.jobs(Q, State.PENDING).jobs] == store.monitor().ids(Q, State.PENDING) == expected
    assert ids(take(store, want=20)) == expected


def test_resumed_jobs_take_turns_with_other_groups(store):
    for name in "ab":
        suspend(store, active(store, name), "go")
    put(store, *(a_job(name, row=with_policy(pack_row("send"), {"group": "g"})) for name in "xyz"), "backlog")
    for name in "ab":
        send(store, name)
    assert ids(take(store, want=6)) == ["x", "a", "y", "b", "z", "backlog"]


def test_a_retry_after_a_suspension_goes_to_the_back(store):
    suspend(store, active(store, "a"), "go")
    send(store, "a")
    acknowledge_one(store, retried(take(store)[0]))
    put(store, "backlog")
    store.expedite(Q, ["a"])
    assert ids(take(store, want=2)) == ["backlog", "a"]


@pytest.mark.parametrize("priority", [0, 5])
def test_a_resumed_job_does_not_hide_the_lag_of_the_backlog(store, clock, priority):
    put(store, a_job("a", priority=priority))
    suspend(store, take(store)[0], "go")
    put(store, a_job("backlog", priority=priority))
    clock.advance(5000)
    send(store, "a")
    assert store.stats(Q).lag_ms == 5000


@pytest.mark.parametrize("signals", [(), ("go",)])
def test_a_sleep_or_a_timeout_lifts_the_deadline(store, clock, signals):
    claim = active(store, "a", row=with_policy(pack_row("send", expires=True), {"ttl": 1000}))
    suspend(store, claim, *signals, until_ms=store.now_ms() + 5000)
    clock.advance(2000)
    assert (store.promote(Q).overdue, store.expire(Q, ["a"])) == ((), [ResultCode.REFUSED])
    assert read(store, "a").deadline_ms is None


def test_an_endless_wait_expires_and_its_error_says_so(store, clock):
    row = with_policy(pack_row("send", expires=True), {"ttl": 1000})
    suspend(store, active(store, "a", row=row), "go")
    put(store, a_job("b", row=row))
    clock.advance(2000)
    assert store.expire(Q, store.promote(Q).overdue) == [ResultCode.OK] * 2
    assert "waited for a signal without a timeout" in read(store, "a").errors[0]["error"]
    assert "before the job could start" in read(store, "b").errors[0]["error"]


def admit_one(store, *limiters):
    [claim] = claim_and_admit(store, *limiters, want=1)
    return claim


@pytest.mark.parametrize("is_released", [False, True])
def test_resumed_jobs_wait_for_a_limiter_in_front_of_those_that_have_not_started(store, clock, is_released):
    limiter = LimiterSpec("send", limit=1)
    put(store, "a", "b", "running", "x", "y")
    for _ in "ab":
        suspend(store, admit_one(store, limiter), "go")
    [running] = claim_and_admit(store, limiter)
    clock.advance(5000)
    for name in "ba":
        send(store, name)
        if is_released:
            acknowledge_one(store, Released(store.claim(Q, "w1", 1, 1).claims[0]))
        assert claim_and_admit(store, limiter) == []
    assert store.stats(Q).oldest_limited_age_ms == 5000
    order = []
    for _ in range(4):
        acknowledge_one(store, Completed(running))
        order.append((running := admit_one(store, limiter)).id)
        clock.advance(1000)
    assert order == ["b", "a", "x", "y"]


def test_a_job_that_crashed_before_its_suspension_also_waits_in_front(store):
    """Its second attempt saves no step, so the first one still counts."""
    limiter = LimiterSpec("send", limit=1)
    put(store, "a")
    first = admit_one(store, limiter)
    store.append_steps(Q, "a", NewSteps("w1", first.token, [pack_entry("continue")]))
    acknowledge_one(store, retried(first, cause="crashed"))
    store.expedite(Q, ["a"])
    acknowledge_one(store, Snoozed(admit_one(store, limiter), 0, suspension=Suspension(NEVER_MS, ("go",))))
    put(store, "running", "x")
    [running] = claim_and_admit(store, limiter)
    send(store, "a")
    assert claim_and_admit(store, limiter) == []
    acknowledge_one(store, Completed(running))
    assert admit_one(store, limiter).id == "a"


def test_the_wait_of_a_resumed_job_for_a_limiter_is_reported(store, clock):
    put(store, "a", "running")
    suspend(store, admit_one(store, LimiterSpec("send", limit=1)), "go")
    admit_one(store, LimiterSpec("send", limit=1))
    send(store, "a")
    claim_and_admit(store, LimiterSpec("send", limit=1))
    clock.advance(3000)
    assert store.stats(Q).oldest_limited_age_ms == 3000


def test_a_resumed_job_that_has_failed_waits_at_the_back_so_that_it_is_not_every_probe(store, clock):
    breaker = LimiterSpec("send", threshold=1, reset_ms=1000)
    put(store, "a")
    suspend(store, admit_one(store, breaker), "go")
    send(store, "a")
    probes = []
    for name in "xy":
        probes.append(admit_one(store, breaker))
        acknowledge_one(store, failed(probes[-1]))
        store.expedite(Q, [probes[-1].id])
        put(store, name)
        claim_and_admit(store, breaker)
        clock.advance(10_000)
        store.promote(Q)
    assert ids([*probes, admit_one(store, breaker)]) == ["a", "a", "x"]


@pytest.mark.parametrize(("has_completed_step", "phase"), [(True, "closed"), (False, "open")])
def test_a_suspension_after_a_completed_step_is_a_success_for_a_breaker(store, has_completed_step, phase):
    breaker = LimiterSpec("send", threshold=2, reset_ms=60_000)
    put(store, "x", "a", "y")
    acknowledge_one(store, failed(admit_one(store, breaker)))
    suspend(store, admit_one(store, breaker), "go", has_completed_step=has_completed_step)
    acknowledge_one(store, failed(admit_one(store, breaker)))
    assert limiter_state(store, "send").phase == phase


def test_a_cheap_job_that_keeps_resuming_does_not_starve_a_costly_one(store, clock):
    costs, started = {"poll": 1, "costly": 100, "backlog": 100}, []
    put(store, *costs)
    for _ in range(8):
        store.promote(Q)
        while claims := take(store):
            limiter = LimiterSpec("tokens", rate=100, period_ms=1000, cost=costs[claims[0].id])
            if request_admission(store, claims, limiter) == [ResultCode.OK]:
                started.append(claims[0].id)
                suspend(store, claims[0], until_ms=store.now_ms() + 500 if started[-1] == "poll" else NEVER_MS)
        clock.advance(600)
    assert started == ["poll", "costly", "poll", "backlog"]


def ask_for_tokens(store, claims, cost):
    [code] = request_admission(store, claims, LimiterSpec("tokens", rate=100, period_ms=1000, cost=cost))
    return code


@pytest.mark.parametrize("interrupted", ["resumed", "y"])
def test_a_woken_costly_job_keeps_its_place_when_a_resumed_job_asks_first(store, clock, interrupted):
    put(store, "poll", "resumed", "running", "x", "y", "z")
    for _ in range(2):
        suspend(store, take(store)[0], "go")
    while claims := take(store):
        ask_for_tokens(store, claims, 100)
    send(store, "resumed")
    assert ask_for_tokens(store, take(store), 100) == ResultCode.PARKED
    for name in ("x", "resumed", "y"):
        clock.advance(1100)
        store.promote(Q)
        woken = take(store)
        assert ids(woken) == [name]
        if name == interrupted:
            send(store, "poll")
            assert ask_for_tokens(store, take(store), 1) == ResultCode.PARKED
        assert ask_for_tokens(store, woken, 100) == ResultCode.OK


def test_room_stays_saved_for_a_woken_costly_job_while_the_workers_are_busy(store, clock):
    put(store, "poll", "running", "costly")
    suspend(store, take(store)[0], "go")
    while claims := take(store):
        ask_for_tokens(store, claims, 100)
    for _ in range(8):
        clock.advance(1000)
        store.promote(Q)
    send(store, "poll")
    codes = {}
    while claims := take(store):
        codes[claims[0].id] = ask_for_tokens(store, claims, 1 if claims[0].id == "poll" else 100)
    assert codes == {"poll": ResultCode.PARKED, "costly": ResultCode.OK}


def test_a_woken_costly_job_that_never_asks_does_not_block_its_rate(store, clock):
    put(store, "running", "silent")
    while claims := take(store):
        ask_for_tokens(store, claims, 100)
    clock.advance(1100)
    store.promote(Q)
    assert ids(take(store)) == ["silent"]
    clock.advance(6000)
    store.promote(Q)
    put(store, "new")
    codes = []
    while claims := take(store):
        codes.append(ask_for_tokens(store, claims, 1))
    assert codes[-1] == ResultCode.OK


def test_job_that_is_woken_in_vain_keeps_the_age_of_its_wait(store, clock):
    breaker = LimiterSpec("send", threshold=1, reset_ms=1000)
    put(store, "a")
    store.trip(Q, "send", 3_600_000)
    claim_and_admit(store, breaker)
    clock.advance(3000)
    store.mend(Q, "send")
    store.trip(Q, "send", 3_600_000)
    assert claim_and_admit(store, breaker) == []
    assert store.stats(Q).oldest_limited_age_ms == 3000
