"""Priorities and the turns of groups hold while jobs wait for a limiter."""

import pytest

from batchq.core.formats.record import with_policy
from batchq.core.formats.states import ResultCode
from batchq.core.storage.gates import LimiterSpec
from batchq.job import Completed
from batchq.spool.engine.database import Flush
from batchq.spool.engine.store import SqlStore
from tests.contract.admissions import acknowledge, claim_and_admit, failed, ids, limiter_state, request_admission
from tests.support.operations import Q, a_job, put, register_worker, take

ONE = LimiterSpec("one", limit=1)
HOST = LimiterSpec("host", threshold=1, reset_ms=1000)
RECHECK_MS = 300_000


@pytest.fixture(autouse=True)
def worker(store, clock):
    """Register a worker, long enough ago that it does not look like a deployment."""
    register_worker(store)
    clock.advance(2 * RECHECK_MS + 1)


def grouped(group, count, weight=1, **options):
    jobs = [a_job(f"{group}{n}", **options) for n in range(count)]
    return [job._replace(row=with_policy(job.row, {"group": group, "weight": weight})) for job in jobs]


def occupy(store, *limiters):
    put(store, "running")
    [running] = claim_and_admit(store, *limiters)
    return running


def make_wait(store, jobs, *limiters):
    put(store, *jobs)
    claims = take(store, want=len(jobs))
    assert request_admission(store, claims, *limiters) == [ResultCode.PARKED] * len(jobs)


def run_after(store, running, count, *limiters):
    """Complete the running job and the next ones, one at a time, and return their ids."""
    started = []
    for _ in range(count):
        acknowledge(store, Completed(running))
        [running] = take(store)
        assert request_admission(store, [running], *limiters) == [ResultCode.OK]
        started.append(running.id)
    acknowledge(store, Completed(running))
    return " ".join(started)


def test_higher_priority_is_woken_first(backend, store):
    running = occupy(store, ONE)
    for job_id, priority in {"low": -100, "a": 0, "b": 0, "high": 5, "top": 100, "high2": 5}.items():
        make_wait(store, [a_job(job_id, priority=priority)], ONE)
    assert (limiter_state(store, "one").waiting, store.stats(Q).limited) == (6, 6)
    assert store.monitor().waiting(Q, "one", 5) == ["top", "high", "high2", "a", "b"]
    assert store.monitor().limiters_of(Q, ["top", "a"]) == {"top": "one", "a": "one"}
    assert run_after(store, running, 6, ONE) == "top high high2 a b low"
    backend.advance(10_000)
    store.promote(Q)
    assert backend.limiter_entries(store, Q) == 0


def test_groups_take_turns_by_weight_and_jobs_without_one_share_a_turn(store):
    running = occupy(store, ONE)
    for jobs in (["x", "y", "z"], grouped("a", 5, weight=2), grouped("b", 2), grouped("c", 1, priority=1)):
        make_wait(store, jobs, ONE)
    assert run_after(store, running, 11, ONE) == "c0 x a0 a1 b0 y a2 a3 b1 z a4"


def test_urgent_job_gets_the_next_permit_of_a_rate(store, clock):
    rate = LimiterSpec("rate", rate=1, period_ms=1000)
    occupy(store, rate)
    make_wait(store, ["a", "b"], rate)
    make_wait(store, [a_job("urgent", priority=1)], rate)
    for expected in ("urgent", "a", "b"):
        clock.advance(1100)
        assert ids(claim_and_admit(store, rate)) == [expected]


def test_group_keeps_its_turn_when_an_urgent_job_takes_its_room(store):
    running = occupy(store, ONE)
    make_wait(store, [*grouped("a", 2), *grouped("b", 2)], ONE)
    acknowledge(store, Completed(running))
    put(store, a_job("urgent", priority=1))
    [urgent] = claim_and_admit(store, ONE)
    assert run_after(store, urgent, 4, ONE) == "a0 b0 a1 b1"


@pytest.mark.parametrize("limiter", [ONE, LimiterSpec("rate", rate=1, period_ms=1000)], ids=["limit", "rate"])
@pytest.mark.parametrize("is_claimed", [False, True])
@pytest.mark.parametrize("late_ms", [0, 6000])
def test_new_job_does_not_take_the_last_permit_from_a_woken_one(backend, store, limiter, is_claimed, late_ms):
    running = occupy(store, limiter)
    make_wait(store, grouped("a", 1), limiter)
    put(store, *grouped("b", 1))
    [new] = take(store)
    acknowledge(store, Completed(running))
    backend.advance(1100)
    store.promote(Q)
    woken = take(store) if is_claimed else None
    backend.advance(late_ms)
    store.promote(Q)
    assert request_admission(store, [new], limiter) == [ResultCode.PARKED]
    [woken] = woken or take(store)
    assert (woken.id, request_admission(store, [woken], limiter)) == ("a0", [ResultCode.OK])
    acknowledge(store, Completed(woken))
    backend.advance(1100)
    store.promote(Q)
    [last] = claim_and_admit(store, limiter)
    acknowledge(store, Completed(last))
    backend.advance(10_000)
    store.promote(Q)
    assert backend.limiter_entries(store, Q) == 0


def test_new_job_takes_a_permit_that_no_woken_job_needs(store):
    two = LimiterSpec("two", limit=2)
    put(store, "first", "second", "woken")
    for claim in claim_and_admit(store, two):
        acknowledge(store, Completed(claim))
    put(store, "new")
    woken, new = take(store, want=2)
    assert request_admission(store, [new, woken], two) == [ResultCode.OK] * 2


def test_cancelled_groups_leave_nothing(backend, store):
    running = occupy(store, ONE)
    make_wait(store, ["x", *grouped("a", 2), *grouped("b", 1)], ONE)
    store.cancel(Q, ["a0", "a1", "b0"])
    assert run_after(store, running, 1, ONE) == "x"
    assert not [name for name in backend.stored(store) if name.startswith("line")]


def test_bad_jobs_with_a_high_priority_are_not_every_probe(store, clock):
    store.trip(Q, "host", 1000)
    make_wait(store, ["good"], HOST)
    make_wait(store, [a_job(f"bad{n}", priority=100) for n in range(2)], HOST)
    clock.advance(1000)
    [probe] = claim_and_admit(store, HOST)
    assert probe.id == "bad0"
    acknowledge(store, failed(probe)._replace(delay_ms=0))
    assert claim_and_admit(store, HOST) == []
    clock.advance(2000)
    [probe] = claim_and_admit(store, HOST)
    assert probe.id == "good"
    acknowledge(store, Completed(probe))
    assert ids(claim_and_admit(store, HOST)) == ["bad1", "bad0"]


def test_job_on_its_last_attempt_is_not_the_probe_and_keeps_its_place(store, clock):
    store.trip(Q, "host", 1000)
    last = HOST._replace(probes_use_attempts=True, is_last_attempt=True)
    make_wait(store, ["a", "b"], last)
    make_wait(store, [a_job("spare", priority=-1)], HOST)
    assert store.monitor().limiters_of(Q, ["a"]) == {"a": "host"}
    clock.advance(1000)
    [probe] = take(store)
    assert probe.id == "spare"
    # An urgent job that arrives before the probe has started does not replace it.
    make_wait(store, [a_job("urgent", priority=1)], last)
    assert request_admission(store, [probe], HOST) == [ResultCode.OK]
    acknowledge(store, Completed(probe))
    assert ids(claim_and_admit(store, last)) == ["urgent", "a", "b"]


def test_new_limits_reach_groups_that_have_one_waiting_job_each(store, clock):
    occupy(store, ONE)
    make_wait(store, [job for group in "abc" for job in grouped(group, 1)], ONE)
    register_worker(store, "deployed")
    clock.advance(RECHECK_MS)
    store.promote(Q)
    raised = ONE._replace(limit=9)
    assert sorted(ids(claim_and_admit(store, raised) + claim_and_admit(store, raised))) == ["a0", "b0", "c0"]


def test_line_that_lost_its_turn_gets_one_at_the_next_check(backend, store, servers):
    running = occupy(store, ONE)
    make_wait(store, grouped("a", 1), ONE)
    if isinstance(store, SqlStore):
        store._run(Flush.ACCEPTED, lambda tx: tx.db.execute("DELETE FROM line_turn"))
    else:
        assert servers.get(backend.kind).client.delete(f"{backend.opened[store]}:{{{Q}}}:line_order")
    acknowledge(store, Completed(running))
    backend.advance(RECHECK_MS)
    assert ids(claim_and_admit(store, ONE)) == ["a0"]


def count_work(backend, store, servers, action):
    """Return the number of SQLite instructions or Redis commands that an action takes."""
    if not isinstance(store, SqlStore):
        client = servers.get(backend.kind).client
        before = client.info("stats")["total_commands_processed"]
        action()
        return client.info("stats")["total_commands_processed"] - before
    steps = []
    store._run(Flush.ACCEPTED, lambda tx: tx.db.set_progress_handler(lambda: steps.append(1), 1))
    action()
    store._run(Flush.ACCEPTED, lambda tx: tx.db.set_progress_handler(None, 1))
    return len(steps)


@pytest.mark.gate
@pytest.mark.parametrize(
    "backlog",
    [
        pytest.param(lambda size: [a_job(f"x{n}") for n in range(size)], id="plain"),
        pytest.param(lambda size: grouped("a", size // 2) + grouped("b", size // 2), id="large groups"),
        pytest.param(lambda size: [job for n in range(size // 2) for job in grouped(f"g{n}-", 2)], id="many groups"),
        pytest.param(lambda size: [a_job(f"x{n}", priority=n % 100) for n in range(size)], id="priorities"),
    ],
)
def test_cost_per_job_does_not_grow_with_the_backlog(backend, servers, backlog):
    def cost(size):
        store = backend.open()
        register_worker(store)
        running = occupy(store, ONE)
        make_wait(store, backlog(size), ONE)

        def join_cancel_and_run():
            make_wait(store, [*grouped("new", 2), *grouped("other", 1)], ONE)
            store.cancel(Q, ["other0"])
            run_after(store, running, 6, ONE)

        return count_work(backend, store, servers, join_cancel_and_run)

    small = cost(16)
    assert small > 100
    assert cost(30 * 16) <= 1.2 * small
