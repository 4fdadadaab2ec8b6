"""Nothing keeps a limiter from using its room: no backlog, other limiter, cancellation or earlier limit."""

from itertools import cycle

import pytest

from batchq.core.formats.record import pack_row, with_policy
from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.gates import Admission, LimiterSpec
from batchq.core.storage.overrides import Override
from batchq.job import Completed, Released
from batchq.spool.engine.database import Flush
from batchq.spool.engine.store import SqlStore
from tests.contract.admissions import acknowledge, claim_and_admit, failed, ids, request_admission
from tests.support.operations import DAY_MS, Q, a_job, listed, put, register_worker, take

LOCK = LimiterSpec("lock", limit=1)
DAILY = LimiterSpec("daily", rate=1, period_ms=DAY_MS)
CIRCUIT = LimiterSpec("circuit", threshold=1, reset_ms=1000)
RECHECK_MS, WOKEN_MS = 300_000, 5_000


@pytest.fixture(autouse=True)
def worker(store):
    register_worker(store)


def sweep_after(store, clock, ms):
    clock.advance(ms)
    store.promote(Q)
    return listed(store, State.PENDING)


def in_group(job_id, group, weight=1):
    return a_job(job_id, row=with_policy(pack_row("send"), {"group": group, "weight": weight})) if group else job_id


@pytest.mark.parametrize("group", ["", "red"])
def test_woken_jobs_keep_their_order_across_keys_and_through_a_release(store, group):
    running = []
    for key in "yzx":
        put(store, in_group(f"{key}1", group), in_group(f"{key}2", group))
        running += claim_and_admit(store, LOCK._replace(name=key))
    put(store, in_group("backlog", group))
    for claim in running:
        acknowledge(store, Completed(claim))
    acknowledge(store, Released(*take(store)))
    assert ids(take(store, want=9)) == ["y2", "z2", "x2", "backlog"]


def start_after_limit_is_removed(store, group=""):
    """Make b, c and d wait for a lock, and admit b without it. That wakes the other two."""
    put(store, *(in_group(job_id, group) for job_id in "abcd"))
    acknowledge(store, Completed(*claim_and_admit(store, LOCK)))
    [claim] = claim_and_admit(store)
    return claim


@pytest.mark.parametrize("group", ["", "red"])
def test_job_whose_last_limit_was_removed_keeps_its_place_through_releases(store, group):
    claim = start_after_limit_is_removed(store, group)
    for asks_again in (True, False, True):
        acknowledge(store, Released(claim))
        [claim] = take(store)
        assert claim.id == "b"
        if asks_again:
            assert store.admit(Q, "w1", [Admission(claim, ())]) == [ResultCode.OK]


def test_released_job_obeys_a_limit_that_was_removed_and_restored(store):
    acknowledge(store, Released(start_after_limit_is_removed(store)))
    assert len(claim_and_admit(store, LOCK)) == 1


@pytest.mark.parametrize("ending", ["completed", "failed", "cancelled"])
def test_job_whose_last_limit_was_removed_leaves_no_record(backend, store, clock, ending):
    claim = start_after_limit_is_removed(store)
    for other in claim_and_admit(store):
        acknowledge(store, Completed(other))
    if ending == "cancelled":
        acknowledge(store, Released(claim))
        store.cancel(Q, ["b"])
    else:
        acknowledge(store, Completed(claim) if ending == "completed" else failed(claim))
    sweep_after(store, clock, WOKEN_MS + 1)
    assert backend.limiter_entries(store, Q) == 0


def test_job_that_never_waited_stays_behind_woken_jobs_through_releases(store):
    put(store, *"ab")
    [running] = claim_and_admit(store, LOCK)
    put(store, "plain")
    acknowledge(store, Released(*claim_and_admit(store)))
    [plain] = claim_and_admit(store)
    acknowledge(store, Completed(running))
    acknowledge(store, Released(plain))
    assert ids(take(store, want=2)) == ["b", "plain"]


def test_job_that_an_older_release_has_put_behind_the_backlog_moves_ahead(backend, store, clock):
    put(store, *"abc")
    acknowledge(store, Completed(*claim_and_admit(store, LOCK)))
    put(store, "backlog")
    if isinstance(store, SqlStore):
        store._run(Flush.ACCEPTED, lambda tx: tx.db.execute("UPDATE job SET place=999 WHERE id='b'"))
    else:
        client, prefix = backend._servers.get(backend.kind).client, f"{backend.opened[store]}:{{{Q}}}"
        assert client.zrem(f"{prefix}:prioritized", "b")
        client.rpush(f"{prefix}:pending", "b")
    assert sweep_after(store, clock, WOKEN_MS + 1) == ["b", "backlog"]


def test_only_waiting_job_looks_for_new_limits_twice_and_keeps_its_true_time(store, clock):
    put(store, *"ab")
    claim_and_admit(store, DAILY)
    due_ms = store.now_ms() + DAY_MS + 100
    for expected in (["b"], ["b"], []):
        assert sweep_after(store, clock, RECHECK_MS - 1) == []
        assert sweep_after(store, clock, 1) == expected
        assert claim_and_admit(store, DAILY) == []
        assert store.get(Q, "b").since_ms == due_ms


def test_review_wakes_only_a_hundred_jobs_in_a_second_however_often_masters_sweep(store, clock):
    put(store, *map(str, range(220)))
    claims = take(store, want=220)
    store.admit(Q, "w1", [Admission(one, (DAILY._replace(name=f"key:{n // 2}"),)) for n, one in enumerate(claims)])
    clock.advance(RECHECK_MS)
    for expected in (100, 10, 0):
        assert [store.promote(Q).moved for _ in range(2)] == [expected, 0]
        clock.advance(1000)


def test_reviews_do_not_change_the_turns_of_groups(store, clock):
    put(store, "first")
    [running] = claim_and_admit(store, LOCK)
    put(store, *(in_group(f"a{n}", "a", 2) for n in range(4)), in_group("b0", "b"), in_group("b1", "b"))
    claim_and_admit(store, LOCK)
    for expected in ("a0", "a1", "b0", "a2", "a3", "b1"):
        register_worker(store)
        assert sweep_after(store, clock, RECHECK_MS) == [expected]
        claim_and_admit(store, LOCK)
        acknowledge(store, Completed(running))
        [running] = claim_and_admit(store, LOCK)
        assert running.id == expected


@pytest.mark.parametrize("limiters", [(), (LimiterSpec("new", limit=9),)])
def test_jobs_leave_a_removed_limiter_despite_its_override_and_a_cancellation(store, clock, limiters):
    store.override(Q, "daily", Override(rate=1, period_ms=DAY_MS), "send", 0)
    put(store, *"abcdefgh")
    claim_and_admit(store, DAILY)
    store.cancel(Q, sweep_after(store, clock, RECHECK_MS))
    assert ["".join(ids(claim_and_admit(store, *limiters))) for _ in range(3)] == ["c", "de", "fgh"]


def test_limiter_of_another_worker_is_not_taken_for_a_removed_one(store):
    own, other = (LimiterSpec(f"send@{worker}", limit=1, per_worker_prefix="send@") for worker in ("w1", "w2"))
    put(store, *"abcd")
    acknowledge(store, Completed(*claim_and_admit(store, own)))
    request_admission(store, take(store), other)
    assert listed(store, State.PENDING) == ["c"]


def test_turn_that_a_cancelled_job_has_kept_returns_while_other_jobs_start(store, clock):
    own, shared = LimiterSpec("own", limit=2), LimiterSpec(f"queue {Q}", limit=1)
    put(store, *"abcdefgh")
    first, running = claim_and_admit(store, own)
    put(store, "other")
    claim_and_admit(store, shared)
    acknowledge(store, Completed(first))
    assert claim_and_admit(store, own, shared) == []
    store.cancel(Q, ["c"])
    clock.advance(WOKEN_MS - 1)
    acknowledge(store, Completed(running))
    assert ids(claim_and_admit(store, own)) == ["d"]
    assert sweep_after(store, clock, 2) == ["e"]


def test_probe_behind_a_backlog_holds_back_a_higher_priority_for_only_a_minute(store, clock):
    circuit = LimiterSpec("circuit", threshold=1, reset_ms=1000)
    store.trip(Q, "circuit", 1000)
    for job in ("low", "later", a_job("probe", priority=5), a_job("high", priority=5)):
        put(store, job)
        claim_and_admit(store, circuit)
    clock.advance(1000)
    acknowledge(store, failed(*claim_and_admit(store, circuit), max_attempts=1))
    put(store, a_job("backlog", priority=1))
    assert sweep_after(store, clock, 2000) == ["backlog", "low"]
    assert sweep_after(store, clock, 50_000) == ["backlog", "low"]
    assert sweep_after(store, clock, 10_001) == ["high", "probe", "backlog", "low"]


def wake_backlog_beside_lock(store, lock, make_job):
    """Let a circuit wake the jobs c0 to c29. The lock has k0 to k9, of which the running ones are returned."""
    put(store, *(make_job(f"k{n}") for n in range(10)))
    running = claim_and_admit(store, lock)
    store.trip(Q, CIRCUIT.name, DAY_MS)
    put(store, *(make_job(f"c{n}") for n in range(30)))
    assert not claim_and_admit(store, CIRCUIT)
    store.mend(Q, CIRCUIT.name)
    return running


@pytest.mark.parametrize(
    "make_job",
    [a_job, lambda job_id: a_job(job_id, priority=5), lambda job_id: in_group(job_id, "red")],
    ids=["plain", "priority", "group"],
)
@pytest.mark.parametrize("limit", [1, 3])
def test_lock_and_woken_backlog_take_turns_while_new_jobs_arrive(store, make_job, limit):
    lock = LOCK._replace(limit=limit)
    running = wake_backlog_beside_lock(store, lock, make_job)
    order = []
    for number in range(6 // limit):
        put(store, *(make_job(f"new{number}-{n}") for n in range(5)))
        store.acknowledge(Q, "w1", [Completed(claim) for claim in running])
        claims = take(store, want=2 * limit)
        order += ids(claims)
        running = claims[1::2]
        request_admission(store, running, lock)
    assert order == [job_id for n in range(6) for job_id in (f"c{n}", f"k{n + limit}")]


def test_jobs_of_a_removed_rate_keep_their_order(store, clock):
    job_ids = [str(n) for n in range(250)]
    put(store, *job_ids)
    order = ids(claim_and_admit(store, DAILY, want=250))
    sweep_after(store, clock, RECHECK_MS)
    for want in cycle([20, 20, 1, 3]):
        if not (started := claim_and_admit(store, want=want)):
            break
        order += ids(started)
        store.acknowledge(Q, "w1", [Completed(claim) for claim in started])
    assert order == job_ids


@pytest.mark.gate
def test_limiters_that_one_sweep_has_no_room_for_wake_in_the_next(store, clock):
    for number in range(11):
        put(store, *(f"{number}-{job}" for job in range(200)))
        admitted = claim_and_admit(store, DAILY._replace(name=f"key{number}", rate=100), want=200)
        store.acknowledge(Q, "w1", [Completed(claim) for claim in admitted])
    clock.advance(2 * DAY_MS)
    for expected in (1000, 1100):
        store.promote(Q)
        assert store.stats(Q).counts["pending"] == expected


def test_new_job_leaves_the_last_slot_to_a_claimed_woken_job_of_its_priority(store):
    pair = LOCK._replace(limit=2)
    put(store, "x", "y")
    x, y = claim_and_admit(store, pair)
    put(store, a_job("high", priority=5), "low")
    claim_and_admit(store, pair)
    acknowledge(store, Completed(x))
    [high] = take(store)
    acknowledge(store, Completed(y))
    put(store, a_job("urgent", priority=9), a_job("new", priority=5))
    urgent, new = take(store, want=2)
    assert (urgent.id, new.id) == ("urgent", "new")
    codes = [request_admission(store, [claim], pair)[0] for claim in (urgent, new, high)]
    assert codes == [ResultCode.OK, ResultCode.PARKED, ResultCode.OK]


def test_job_woken_by_a_limiter_that_keeps_turns_yields_to_a_higher_priority_there(store):
    lock = LOCK._replace(keeps_turn=True)
    put(store, "a", "low")
    acknowledge(store, Completed(*claim_and_admit(store, lock)))
    [low] = take(store)
    put(store, a_job("first", priority=5), a_job("second", priority=5))
    acknowledge(store, Completed(*claim_and_admit(store, lock)))
    assert request_admission(store, [low], lock) == [ResultCode.PARKED]
    assert listed(store, State.PENDING) == ["second"]
