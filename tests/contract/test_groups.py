"""Groups: within a priority, the groups that have ready jobs take turns."""

from collections import Counter

import pytest

from batchq.core.formats.record import with_policy
from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.gates import Admission, LimiterSpec
from batchq.core.storage.monitor import Backlog
from batchq.errors import QueueFull
from batchq.job import Buried, Completed, Released
from tests.support.operations import (
    Q,
    a_job,
    acknowledge_one,
    an_error,
    listed,
    put,
    read,
    register_worker,
    retried,
    take,
)


def grouped(job_id, group=None, weight=1, **options):
    """The group is the id's first letter by default."""
    job = a_job(job_id, **options)
    return job._replace(row=with_policy(job.row, {"group": group or job_id[0], "weight": weight}))


def many(group, count, **options):
    return [grouped(f"{group}{n}", **options) for n in range(count)]


def run(store, count, want=1):
    """Claim and complete up to `count` jobs, and return their ids, separated by spaces."""
    ids = []
    while len(ids) < count and (claims := take(store, want=min(want, count - len(ids)))):
        assert store.acknowledge(Q, "w1", list(map(Completed, claims))) == [ResultCode.OK] * len(claims)
        ids += [claim.id for claim in claims]
    return " ".join(ids)


@pytest.fixture(autouse=True)
def _worker(store):
    register_worker(store)


@pytest.mark.parametrize("want", [1, 2, 3, 100])
def test_groups_take_turns_whatever_the_size_of_the_claims(store, want):
    put(store, *many("a", 5), *many("b", 2), *many("c", 3))
    assert run(store, 99, want) == "a0 b0 c0 a1 b1 c1 a2 c2 a3 a4"


@pytest.mark.parametrize("want", [1, 2, 5, 100])
def test_weight_is_the_length_of_a_turn(store, want):
    put(store, *many("a", 7, weight=3), *many("b", 4))
    assert run(store, 99, want) == "a0 a1 a2 b0 a3 a4 a5 b1 a6 b2 b3"


@pytest.mark.parametrize("want", [7, 30])
def test_long_turn_among_many_groups(store, want):
    put(store, *many("a", 25, weight=20), *(job for group in "bcdefg" for job in many(group, 2)))
    first, second = (" ".join(f"a{n}" for n in numbers) for numbers in (range(20), range(20, 25)))
    assert run(store, 99, want) == f"{first} b0 c0 d0 e0 f0 g0 {second} b1 c1 d1 e1 f1 g1"


@pytest.mark.parametrize("want", [1, 4])
@pytest.mark.parametrize("priority", [-3, 0, 3])
def test_jobs_without_a_group_share_one_turn(store, priority, want):
    put(store, *(a_job(f"p{n}", priority=priority) for n in range(5)))
    put(store, *many("a", 2, priority=priority), *many("b", 3, priority=priority))
    assert run(store, 99, want) == "a0 b0 p0 a1 b1 p1 b2 p2 p3 p4"


@pytest.mark.parametrize("want", [1, 100])
def test_priority_comes_before_turns(store, want):
    put(store, grouped("a-low", priority=-100), "plain", grouped("a0"), a_job("plain-low", priority=-1))
    put(store, grouped("b-high", priority=1), grouped("b-top", priority=100), a_job("plain-high", priority=50))
    assert run(store, 99, want) == "b-top plain-high b-high a0 plain plain-low a-low"


def test_new_group_waits_one_round_and_saves_no_credit(store):
    put(store, *many("a", 50))
    run(store, 20, 20)
    put(store, *many("b", 20))
    assert run(store, 6) == "a20 b0 a21 b1 a22 b2"


def test_constant_new_groups_do_not_starve_a_backlog(store):
    put(store, *many("a", 20))
    ran = []
    for n in range(20):
        put(store, grouped(f"x{n}", f"group {n}"))
        ran.append(run(store, 1))
    assert Counter(job_id[0] for job_id in ran)["a"] >= 5


def test_cancelling_most_of_a_backlog_costs_its_group_no_turn(store):
    put(store, *many("a", 100), *many("b", 100))
    assert store.cancel(Q, [f"a{n}" for n in range(98)]) == [ResultCode.CANCELLED] * 98
    assert run(store, 5) == "a98 b0 a99 b1 b2"


def test_retried_delayed_and_requeued_jobs_rejoin_their_group(store, clock):
    put(store, grouped("b-retry"), grouped("b-dead"), grouped("b-later", delay_ms=2000))
    failed, dead = take(store, want=2)
    acknowledge_one(store, retried(failed, 1000))
    acknowledge_one(store, Buried(dead, "buried", an_error()))
    put(store, *many("a", 10))
    clock.advance(2000)
    store.promote(Q)
    store.requeue(Q, ["b-dead"])
    assert run(store, 6) == "a0 b-retry a1 b-later a2 b-dead"


def test_released_jobs_run_next(store):
    put(store, *many("a", 3), *many("b", 3), "p0", "p1")
    claims = take(store, want=4)
    assert [claim.id for claim in claims] == ["a0", "b0", "p0", "a1"]
    store.acknowledge(Q, "w1", [Completed(claims[0]), Completed(claims[1]), *map(Released, claims[2:])])
    assert run(store, 99) == "p0 a1 b1 p1 a2 b2"


def test_jobs_that_fill_a_claim_still_take_turns(store):
    large = b'{"job":"send","args":["%b"]}' % (b"x" * 600_000)
    for job in (*many("a", 3, row=large), *many("b", 3, row=large)):
        put(store, job)
    assert run(store, 99, 4) == "a0 b0 a1 b1 a2 b2"


def test_job_woken_by_a_limiter_runs_in_the_next_turn_of_its_group(store):
    put(store, *many("a", 2))
    claims = take(store, want=2)
    assert store.admit(Q, "w1", [Admission(one, (LimiterSpec("one", limit=1),)) for one in claims]) == [
        ResultCode.OK,
        ResultCode.PARKED,
    ]
    put(store, *many("b", 3), grouped("a2"))
    acknowledge_one(store, Completed(claims[0]))
    assert run(store, 3) == "b0 a1 b1"


def test_grouped_jobs_are_counted_listed_and_limited_as_pending(store, clock):
    began = store.now_ms()
    put(store, *many("a", 3), "plain", grouped("b0", weight=7))
    clock.advance(5000)
    stats = store.stats(Q)
    assert (stats.counts["pending"], stats.oldest_pending_age_ms) == (5, 5000)
    assert sorted(listed(store, State.PENDING)) == ["a0", "a1", "a2", "b0", "plain"]
    assert (read(store, "b0").group, read(store, "b0").weight, read(store, "plain").group) == ("b", 7, "")
    with pytest.raises(QueueFull):
        store.enqueue(Q, [a_job()], max_pending=5)
    first, cursor = store.monitor().backlogs(Q, "group", "", 1)
    assert first == [Backlog("a", 3, "a0", began)]
    assert store.monitor().backlogs(Q, "group", cursor, 5) == ([Backlog("b", 1, "b0", began)], "")


@pytest.mark.parametrize("name", ['a}b{"c\\', "grüße 客户", "0", " ", "x" * 200])
def test_any_text_can_name_a_group(store, name):
    put(store, grouped("a0", name), grouped("a1", name), grouped("b0", name + "2"))
    assert read(store, "a0").group == name
    assert [one.name for one in store.monitor().backlogs(Q, "group", "", 9)[0]] == [name, name + "2"]
    assert run(store, 9) == "a0 b0 a1"


def test_empty_groups_leave_nothing(backend, store):
    put(store, "plain", *many("a", 2), *many("b", 2), grouped("c0", priority=-5), grouped("d0", delay_ms=9000))
    assert run(store, 2) == "a0 b0"
    assert store.cancel(Q, ["a1", "d0"]) == [ResultCode.CANCELLED] * 2
    assert store.purge(Q, State.PENDING, ["b1", "c0"]) == 2
    assert not [name for name in backend.stored(store) if "group" in name or name == "turns"]
    assert run(store, 9) == "plain"


def test_group_that_is_refilled_before_each_claim_does_not_starve_jobs_without_a_group(store):
    put(store, "x", "y", "z")
    order = []
    for job in many("a", 4):
        put(store, job)
        order.append(run(store, 1))
    assert order == ["a0", "x", "a1", "y"]


def test_group_that_waited_for_a_circuit_does_not_starve_the_others(store):
    gate = LimiterSpec("host", threshold=5, reset_ms=1000)
    store.trip(Q, "host", 1000)
    put(store, *many("a", 300))
    store.admit(Q, "w1", [Admission(claim, (gate,)) for claim in take(store, want=300)])
    store.mend(Q, "host")
    put(store, *many("b", 3))
    order = ""
    for _ in range(6):
        [claim] = take(store)
        order += claim.id[0]
        assert store.admit(Q, "w1", [Admission(claim, (gate,) if order[-1] == "a" else ())]) == [ResultCode.OK]
        acknowledge_one(store, Completed(claim))
    assert order == "ababab"


def test_groups_drain_from_a_full_store(backend, store):
    put(store, *many("a", 2), "plain")
    backend.set_full(True)
    assert run(store, 3) == "a0 plain a1"


def test_unused_turn_of_jobs_without_a_group_gives_no_group_a_second_one(store):
    put(store, *many("a", 3), *many("b", 3), "plain")
    assert run(store, 2, 2) == "a0 b0"
    store.cancel(Q, ["plain"])
    assert run(store, 2, 2) == "a1 b1"
