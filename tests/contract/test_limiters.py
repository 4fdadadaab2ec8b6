"""Admission of claimed jobs through concurrency and rate limits."""

import pytest

from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.gates import Admission, GateState, LimiterSpec
from batchq.core.storage.store import Store
from batchq.job import Buried, Claim, Completed, Lost, Released, Snoozed
from tests.contract.admissions import acknowledge, claim_and_admit, failed, ids, limiter_state, request_admission
from tests.support.operations import Q, an_error, expire, nonzero, put, read, recover, register_worker, take
from tests.support.stores import Backend

LIMIT_TWO = LimiterSpec("two", limit=2)
#: How long a limiter waits for a job that it has woken, and how long it remembers failures.
WOKEN_MS, FORGET_MS = 5_000, 86_400_000


def test_concurrency_limit_admits_waiting_jobs_in_order_without_using_attempts(store: Store) -> None:
    register_worker(store)
    put(store, *"abcdef")
    running = claim_and_admit(store, LIMIT_TWO)
    assert ids(running) == ["a", "b"]
    job = read(store, "c")
    assert (job.state, job.attempt, job.forgiven) == (State.DELAYED, 0, 1)
    assert limiter_state(store, "two") == GateState("two", 2, 4, "closed", 0, 0, 2, 0, 0)
    assert claim_and_admit(store, LIMIT_TWO) == []
    order = []
    while running:
        order.append(running[0].id)
        assert acknowledge(store, Completed(running[0])) is ResultCode.OK
        running = running[1:] + claim_and_admit(store, LIMIT_TWO)
        assert len(running) <= 2
    assert order == list("abcdef")
    assert store.gates(Q) == []
    assert nonzero(store)["completed"] == 6


@pytest.mark.parametrize("outcome_name", ["complete", "retry", "bury", "snooze", "release"])
def test_every_outcome_frees_the_slot(store: Store, outcome_name: str) -> None:
    register_worker(store)
    put(store, *"abc")
    one, _ = claim_and_admit(store, LIMIT_TWO)
    outcomes = {
        "complete": Completed(one),
        "retry": failed(one),
        "bury": Buried(one, "buried", an_error("x")),
        "snooze": Snoozed(one, 60_000),
        "release": Released(one),
    }
    assert acknowledge(store, outcomes[outcome_name]) is ResultCode.OK
    claims = store.claim(Q, "w1", 1, 1).claims
    assert request_admission(store, claims, LIMIT_TWO) == [ResultCode.OK]
    # A released job keeps its place, so it takes the slot again.
    assert ids(claims) == (["a"] if outcome_name == "release" else ["c"])


def test_recovering_a_dead_worker_frees_its_slots(store: Store) -> None:
    register_worker(store)
    register_worker(store, "w2")
    put(store, *"abcd")
    claim_and_admit(store, LIMIT_TWO)
    a, b = store.seal(Q, "w1").claims
    assert store.acknowledge(Q, "w1", [failed(a, cause="crashed")], again=True) == [ResultCode.OK]
    assert ids(claim_and_admit(store, LIMIT_TWO, worker="w2")) == ["c"]
    assert recover(store, "w1", [Lost(b, 60_000, 10, an_error("x"))]) == 0
    claims = store.claim(Q, "w2", 5, 1).claims
    assert ids(claims) == ["d"]
    assert request_admission(store, claims, LIMIT_TWO, worker="w2") == [ResultCode.OK]


def test_resent_admission_takes_one_slot(store: Store) -> None:
    register_worker(store)
    put(store, "a")
    claims = take(store)
    assert request_admission(store, claims, LIMIT_TWO) == [ResultCode.OK]
    assert request_admission(store, claims, LIMIT_TWO, again=True) == [ResultCode.OK]
    found = limiter_state(store, "two")
    assert found is not None
    assert found.busy == 1
    [claim] = claims
    assert acknowledge(store, Completed(claim)) is ResultCode.OK
    assert store.acknowledge(Q, "w1", [Completed(claim)], again=True) == [ResultCode.SETTLED]
    assert store.gates(Q) == []


def test_stale_or_cancelled_claim_is_not_admitted(store: Store) -> None:
    register_worker(store)
    register_worker(store, "w2")
    put(store, "a", "b", "c")
    a, b, c = take(store, want=3)
    assert request_admission(store, [a], LIMIT_TWO, worker="w2") == [ResultCode.STALE]
    assert request_admission(store, [a._replace(token=7)], LIMIT_TWO, again=True) == [ResultCode.SETTLED]
    assert request_admission(store, [a, b], LIMIT_TWO) == [ResultCode.OK, ResultCode.OK]
    assert store.cancel(Q, ["c"]) == [ResultCode.MARKED]
    assert request_admission(store, [c], LIMIT_TWO) == [ResultCode.CANCELLED]
    assert store.get(Q, "c") is None


def test_job_waiting_for_one_key_blocks_no_other_key_and_takes_no_shared_slot(store: Store) -> None:
    register_worker(store)
    put(store, *"abcd")
    claims = take(store, want=4)
    one, other, both = LimiterSpec("k:one", limit=1), LimiterSpec("k:two", limit=1), LimiterSpec("all", limit=3)
    asked = [Admission(claim, (limiter, both)) for claim, limiter in zip(claims, (one, one, other, one), strict=True)]
    assert store.admit(Q, "w1", asked) == [ResultCode.OK, ResultCode.PARKED, ResultCode.OK, ResultCode.PARKED]
    found = limiter_state(store, "all")
    assert found is not None
    assert (found.busy, found.waiting) == (2, 0)


def test_new_job_does_not_overtake_waiting_jobs(store: Store) -> None:
    register_worker(store)
    one = LimiterSpec("one", limit=1)
    put(store, *"abc")
    [a] = claim_and_admit(store, one)
    assert ids([a]) == ["a"]
    put(store, "new")
    assert acknowledge(store, Completed(a)) is ResultCode.OK
    # b is now at the front of the queue.
    claims = store.claim(Q, "w1", 2, 0).claims
    assert ids(claims) == ["b", "new"]
    assert request_admission(store, claims, one) == [ResultCode.OK, ResultCode.PARKED]
    assert acknowledge(store, Completed(claims[0])) is ResultCode.OK
    assert ids(claim_and_admit(store, one)) == ["c"]


def test_cancelled_and_purged_waiting_jobs_are_skipped(store: Store) -> None:
    register_worker(store)
    one = LimiterSpec("one", limit=1)
    put(store, *"abcde")
    [a] = claim_and_admit(store, one)
    assert store.cancel(Q, ["b"]) == [ResultCode.CANCELLED]
    assert store.purge(Q, State.DELAYED, ["c"]) == 1
    assert acknowledge(store, Completed(a)) is ResultCode.OK
    assert [job.id for job in store.jobs(Q, State.PENDING).jobs] == ["d"]


def claim_woken_job(store: Store, limiter: LimiterSpec) -> Claim:
    """Return the claim of `b`, which was woken and has not asked for admission yet. `c` and `d` still wait."""
    register_worker(store)
    put(store, *"abcd")
    [a] = claim_and_admit(store, limiter)
    assert acknowledge(store, Completed(a)) is ResultCode.OK
    [b] = store.claim(Q, "w1", 1, 0).claims
    assert b.id == "b"
    return b


@pytest.mark.parametrize("outcome_name", ["complete", "retry", "bury", "snooze", "release"])
def test_reused_id_does_not_inherit_the_turn_of_a_woken_job(store: Store, outcome_name: str) -> None:
    """The earlier job was woken, and ended before it asked for admission."""
    one = LimiterSpec("one", limit=1)
    b = claim_woken_job(store, one)
    if outcome_name != "complete":
        assert store.cancel(Q, ["b"]) == [ResultCode.MARKED]
    outcomes = {
        "complete": (Completed(b), ResultCode.OK),
        "retry": (failed(b), ResultCode.CANCELLED),
        "bury": (Buried(b, "buried", an_error("x")), ResultCode.CANCELLED),
        "snooze": (Snoozed(b, 60_000), ResultCode.CANCELLED),
        "release": (Released(b), ResultCode.CANCELLED),
    }
    outcome, code = outcomes[outcome_name]
    assert acknowledge(store, outcome) is code
    put(store, "b")
    c, b = store.claim(Q, "w1", 2, 0).claims
    assert request_admission(store, [b, c], one) == [ResultCode.PARKED, ResultCode.OK]


def test_reused_id_does_not_inherit_the_turn_of_a_job_whose_result_expired(store: Store, clock: Backend) -> None:
    one = LimiterSpec("one", limit=1)
    b = claim_woken_job(store, one)
    assert acknowledge(store, Completed(b, b"1", 1000)) is ResultCode.OK
    clock.advance(2000)
    store.promote(Q)
    expire(store)
    assert store.get(Q, "b") is None
    put(store, "b")
    c, b = store.claim(Q, "w1", 2, 0).claims
    assert request_admission(store, [b, c], one) == [ResultCode.PARKED, ResultCode.OK]


def test_cancelled_woken_job_passes_its_turn_on_at_once(store: Store) -> None:
    register_worker(store)
    one = LimiterSpec("one", limit=1)
    put(store, *"abc")
    [a] = claim_and_admit(store, one)
    assert acknowledge(store, Completed(a)) is ResultCode.OK
    assert store.cancel(Q, ["b"]) == [ResultCode.CANCELLED]
    assert ids(claim_and_admit(store, one)) == ["c"]


def test_rate_limit_holds_in_every_window(store: Store, clock: Backend) -> None:
    register_worker(store)
    three_per_minute = LimiterSpec("rate", rate=3, period_ms=60_000)
    put(store, *"abcdefgh")
    running = claim_and_admit(store, three_per_minute)
    assert ids(running) == ["a", "b", "c"]
    for claim in running:
        assert acknowledge(store, Completed(claim)) is ResultCode.OK
    assert claim_and_admit(store, three_per_minute) == []
    due_ms = read(store, "d").since_ms - store.now_ms()
    assert 55_000 < due_ms <= 60_101
    clock.advance(57_000)
    assert store.promote(Q).moved == 0
    clock.advance(3_200)
    assert store.promote(Q).moved == 3
    running = claim_and_admit(store, three_per_minute)
    assert ids(running) == ["d", "e", "f"]
    assert {read(store, id).attempt for id in "def"} == {1}


def test_releasing_a_claim_frees_its_slot_after_a_lost_admission_reply(store: Store) -> None:
    register_worker(store)
    put(store, *"ab")
    [a] = take(store)
    assert request_admission(store, [a], LIMIT_TWO) == [ResultCode.OK]
    assert acknowledge(store, Released(a)) is ResultCode.OK
    assert ids(claim_and_admit(store, LIMIT_TWO)) == ["a", "b"]
    found = limiter_state(store, "two")
    assert found is not None
    assert found.busy == 2


def test_state_of_unused_limiter_keys_is_deleted(store: Store, clock: Backend) -> None:
    """A limit may have millions of keys. Rate history goes with its window, and failures after a day."""
    register_worker(store)
    keys = [f"key {n}" for n in range(30)]
    put(store, *keys)
    claims = take(store, want=30)
    limiters = [LimiterSpec(claim.id, 1, 5, 1000, 9, 1000) for claim in claims]
    assert set(store.admit(Q, "w1", [Admission(c, (g,)) for c, g in zip(claims, limiters, strict=True)])) == {
        ResultCode.OK
    }
    for n, claim in enumerate(claims):
        mine = claim
        assert acknowledge(store, failed(mine) if n % 2 else Completed(mine)) is ResultCode.OK
    assert store.purge(Q, State.DELAYED, keys) == 15
    assert {state.failures for state in store.gates(Q)} == {1}
    clock.advance(2_000)
    store.promote(Q)
    assert {state.failures for state in store.gates(Q)} == {1}
    clock.advance(FORGET_MS)
    store.promote(Q)
    assert store.gates(Q) == []
    clock.advance(2_000)
    store.promote(Q)
    assert clock.limiter_entries(store, Q) == 0


def test_cancelled_and_purged_jobs_leave_no_limiter_state(store: Store, clock: Backend) -> None:
    register_worker(store)
    one = LimiterSpec("one", limit=1)
    put(store, *"abcdef")
    [a] = claim_and_admit(store, one)
    assert store.cancel(Q, ["b", "c"]) == [ResultCode.CANCELLED, ResultCode.CANCELLED]
    assert store.purge(Q, State.DELAYED, ["d", "e"]) == 2
    put(store, "g")
    [g] = store.claim(Q, "w1", 1, 1).claims
    assert store.cancel(Q, ["g"]) == [ResultCode.MARKED]
    assert request_admission(store, [g], one) == [ResultCode.CANCELLED]
    found = limiter_state(store, "one")
    assert found is not None
    assert (found.busy, found.waiting) == (1, 1)
    assert acknowledge(store, Completed(a)) is ResultCode.OK
    [f] = claim_and_admit(store, one)
    assert acknowledge(store, Completed(f)) is ResultCode.OK
    clock.advance(WOKEN_MS + 100)
    store.promote(Q)
    assert clock.limiter_entries(store, Q) == 0


def test_next_job_is_woken_when_the_first_in_line_is_cancelled(store: Store, clock: Backend) -> None:
    register_worker(store)
    one, host = LimiterSpec("one", limit=1), LimiterSpec("host", threshold=1, reset_ms=30_000)
    put(store, *"abc")
    [a] = claim_and_admit(store, one)
    assert acknowledge(store, Completed(a)) is ResultCode.OK
    assert store.cancel(Q, ["b"]) == [ResultCode.CANCELLED]
    clock.advance(WOKEN_MS + 100)
    store.promote(Q)
    [c] = claim_and_admit(store, one)
    assert acknowledge(store, Completed(c)) is ResultCode.OK
    put(store, *"def")
    [d] = claim_and_admit(store, host, want=1)
    assert acknowledge(store, failed(d)) is ResultCode.OK
    assert claim_and_admit(store, host) == []
    assert store.cancel(Q, ["e"]) == [ResultCode.CANCELLED]
    clock.advance(30_000)
    store.promote(Q)
    assert ids(claim_and_admit(store, host)) == ["f"]


def test_removing_a_limiter_wakes_its_waiting_jobs_a_hundred_at_a_time(store: Store) -> None:
    register_worker(store)
    put(store, *(f"{n:03d}" for n in range(250)))
    [first] = claim_and_admit(store, LimiterSpec("one", limit=1, threshold=1, reset_ms=60_000), want=250)
    assert acknowledge(store, Completed(first)) is ResultCode.OK
    order, claim_sizes = [], []
    while claims := store.claim(Q, "w1", 250, 0).claims:
        claim_sizes.append(len(claims))
        assert request_admission(store, claims) == [ResultCode.OK] * len(claims)
        order += ids(claims)
        assert store.acknowledge(Q, "w1", [Completed(claim) for claim in claims]) == [ResultCode.OK] * len(claims)
    assert order == [f"{n:03d}" for n in range(1, 250)]
    assert claim_sizes == [1, 100, 100, 48]
    assert store.gates(Q) == []


@pytest.mark.gate
def test_one_promote_wakes_at_most_a_thousand_jobs(store: Store, clock: Backend) -> None:
    register_worker(store)
    limiters = [LimiterSpec(f"g{n:02d}", rate=100, period_ms=60_000) for n in range(12)]
    for limiter in limiters:
        put(store, *(f"{limiter.name} {n}" for n in range(200)))
        claims = store.claim(Q, "w1", 200, 100 * limiters.index(limiter)).claims
        codes = request_admission(store, claims, limiter)
        assert (codes.count(ResultCode.OK), codes.count(ResultCode.PARKED)) == (100, 100)
    clock.advance(60_101)
    assert store.stats(Q).counts["pending"] == 0
    store.promote(Q)
    assert store.stats(Q).counts["pending"] == 1000
    store.promote(Q)
    assert store.stats(Q).counts["pending"] == 1200
