"""Sequences: a job starts only when the previous one of its sequence has ended."""

import pytest

from batchq.core.formats.record import pack_row, with_policy
from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.gates import Admission, LimiterSpec
from batchq.core.storage.monitor import Backlog
from batchq.core.storage.store import MAX_JOBS
from batchq.errors import QueueFull
from batchq.job import Buried, Completed, Released, Snoozed
from tests.support.operations import (
    Q,
    a_job,
    acknowledge_one,
    an_error,
    listed,
    lost,
    put,
    read,
    register_worker,
    retried,
    take,
)


def step(job_id, policy=(), **options):
    """The sequence is the id's first letter."""
    policy = {"sequence": job_id[0], **dict(policy)}
    job = a_job(job_id, row=pack_row("send", expires="deadline" in policy), **options)
    return job._replace(row=with_policy(job.row, policy))


def halting(job_id):
    return step(job_id, {"halt": True})


def claim_all(store):
    return {claim.id: claim for claim in take(store, want=100)}


def drain(store):
    """Complete every job that can run, and return the ids of each claim."""
    rounds = []
    while claims := claim_all(store):
        store.acknowledge(Q, "w1", list(map(Completed, claims.values())))
        rounds.append(list(claims))
    return rounds


def die(store, job_id):
    acknowledge_one(store, Buried(claim_all(store)[job_id], "buried", an_error()))


@pytest.fixture(autouse=True)
def _worker(store):
    register_worker(store)


def test_each_sequence_runs_one_job_at_a_time_in_order(backend, store):
    put(store, step("a0"), step("a1", priority=9), step("b0"), "plain")
    put(store, step("b1"), step("a2"))
    assert drain(store) == [["a0", "b0", "plain"], ["a1", "b1"], ["a2"]]
    assert not [name for name in backend.stored(store) if "sequence" in name or name == "halted"]


@pytest.mark.parametrize("outcome", [retried, lost, Released, lambda claim: Snoozed(claim, 10_000)])
def test_job_keeps_its_place_until_it_ends(store, clock, outcome):
    put(store, step("a0"), step("a1"))
    acknowledge_one(store, outcome(claim_all(store)["a0"]))
    put(store, step("a2"))
    clock.advance(10_000)
    assert drain(store) == [["a0"], ["a1"], ["a2"]]


def test_job_keeps_its_place_while_it_waits_for_a_limiter(store):
    put(store, "other", step("a0"), step("a1"))
    claims = claim_all(store)
    store.admit(Q, "w1", [Admission(claim, (LimiterSpec("one", limit=1),)) for claim in claims.values()])
    assert claim_all(store) == {}
    acknowledge_one(store, Completed(claims["other"]))
    assert drain(store) == [["a0"], ["a1"]]


def test_blocked_job_keeps_its_own_delay(store, clock):
    put(store, step("a0", delay_ms=1000), step("a1", delay_ms=5000), step("a2"), step("a3", delay_ms=2000))
    assert drain(store) == []
    clock.advance(1000)
    assert drain(store) == [["a0"]]
    clock.advance(4000)
    assert drain(store) == [["a1"], ["a2"], ["a3"]]


def test_blocked_job_is_delayed_without_a_due_time(store, clock):
    began = store.now_ms()
    put(store, step("a0"), step("a1"), step("a2"), step("b0"))
    clock.advance(3_600_000)
    assert store.promote(Q)[:2] == (0, None)
    assert store.expedite(Q, ["a1"]) == [ResultCode.PARKED]
    stats, job = store.stats(Q), read(store, "a1")
    assert (stats.counts["pending"], stats.counts["delayed"], stats.blocked) == (2, 2, 2)
    assert (job.state, job.blocked, job.sequence, job.since_ms) == (State.DELAYED, True, "a", began)
    assert listed(store, State.DELAYED) == ["a1", "a2"]
    backlogs = [Backlog("a", 3, "a0", began), Backlog("b", 1, "b0", began)]
    assert store.monitor().backlogs(Q, "sequence", "", 9) == (backlogs, "")
    with pytest.raises(QueueFull):
        store.enqueue(Q, [step("a3")], max_pending=4)


@pytest.mark.parametrize("job_id", ["a0", "a1"])
@pytest.mark.parametrize("end", ["cancel", "purge", "expire"])
def test_removing_a_waiting_job_keeps_the_others_in_order(store, clock, end, job_id):
    deadline = {"deadline": store.now_ms() + 1000}
    put(store, *(step(name, deadline if name == job_id else ()) for name in ("a0", "a1", "a2")))
    clock.advance(1000)
    if end == "purge":
        assert store.purge(Q, read(store, job_id).state, [job_id]) == 1
    else:
        assert getattr(store, end)(Q, [job_id]) in ([ResultCode.OK], [ResultCode.CANCELLED])
    assert drain(store) == [[name] for name in ("a0", "a1", "a2") if name != job_id]


def test_cancelled_running_job_holds_its_place_until_it_stops(store):
    put(store, step("a0"), step("a1"))
    claim = claim_all(store)["a0"]
    assert store.cancel(Q, ["a0"]) == [ResultCode.MARKED]
    assert claim_all(store) == {}
    assert acknowledge_one(store, retried(claim)) is ResultCode.CANCELLED
    assert drain(store) == [["a1"]]


def test_sequence_continues_after_a_death_and_a_requeue_goes_last(store):
    put(store, step("a0"), step("a1"), step("a2"))
    die(store, "a0")
    assert store.requeue(Q, ["a0"]).codes == [ResultCode.OK]
    assert drain(store) == [["a1"], ["a2"], ["a0"]]


@pytest.mark.gate
def test_jobs_that_are_requeued_together_keep_their_order(store, clock):
    ids = [f"a{n}" for n in range(MAX_JOBS + 20)]
    store.enqueue(Q, [step(job_id, {"deadline": store.now_ms() + 1000}) for job_id in ids])
    clock.advance(1000)
    store.expire(Q, ids)
    results = store.requeue(Q, ["missing", *sorted(ids, reverse=True), "a0"])
    assert results.codes == [ResultCode.UNKNOWN, *[ResultCode.OK] * len(ids), ResultCode.REFUSED]
    assert listed(store, State.PENDING) + listed(store, State.DELAYED) == ids


def test_earlier_requeue_does_not_change_the_order_of_a_later_one(store):
    put(store, step("a0"), step("a1"), step("a2"))
    for job_id in ("a0", "a1", "a2"):
        die(store, job_id)
    for job_id in ("a1", "a0", "a0"):
        store.requeue(Q, [job_id])
        die(store, job_id)
    store.requeue(Q, ["a2", "a1", "a0"])
    assert drain(store) == [["a0"], ["a1"], ["a2"]]


def test_halted_unique_job_resumes_although_a_later_job_of_its_sequence_has_its_key(backend, store):
    put(store, step("a0", {"halt": True, "key": "send k"}))
    die(store, "a0")
    put(store, step("a1"), step("a2", {"key": "send k"}))
    assert store.requeue(Q, ["a0"]).codes == [ResultCode.OK]
    acknowledge_one(store, Completed(claim_all(store)["a0"]))
    assert store.enqueue(Q, [step("a3", {"key": "send k"})]).holders == {"a3": "a2"}
    assert drain(store) == [["a1"], ["a2"]]
    assert not [name for name in backend.stored(store) if "unique" in name]


def test_halted_unique_job_is_a_duplicate_of_a_job_in_another_sequence(store):
    put(store, step("a0", {"halt": True, "key": "send k"}))
    die(store, "a0")
    put(store, step("b0", {"key": "send k"}))
    assert store.requeue(Q, ["a0"]).holders == {"a0": "b0"}


@pytest.mark.parametrize("remedy", ["requeue", "purge"])
def test_halted_sequence_waits_for_its_dead_job(backend, store, remedy):
    put(store, halting("a0"), halting("a1"))
    die(store, "a0")
    put(store, step("a2"), step("b0"))
    assert drain(store) == [["b0"]]
    assert (store.stats(Q).halted, store.monitor().halted(Q, 9)) == (1, ["a0"])
    if remedy == "requeue":
        store.requeue(Q, ["a0"])
    else:
        store.purge(Q, State.DEAD, ["a0"])
    assert drain(store) == [["a0"]] * (remedy == "requeue") + [["a1"], ["a2"]]
    assert not [name for name in backend.stored(store) if "sequence" in name or name == "halted"]


def test_job_that_expires_while_blocked_halts_its_sequence_in_its_place(store, clock):
    put(store, step("a0"), step("a1", {"halt": True, "deadline": store.now_ms() + 1000}), step("a2"))
    clock.advance(1000)
    assert store.expire(Q, ["a1"]) == [ResultCode.OK]
    assert drain(store) == [["a0"]]
    store.requeue(Q, ["a1"])
    assert drain(store) == [["a1"], ["a2"]]


def test_duplicate_takes_no_place(store):
    put(store, step("a0", {"key": "send k"}))
    assert store.enqueue(Q, [step("a1", {"key": "send k"}), step("a0"), step("a2")]).codes[2] is ResultCode.OK
    assert drain(store) == [["a0"], ["a2"]]


def test_next_job_of_a_sequence_joins_its_group(store):
    put(store, step("a0", {"group": "small"}), step("a1", {"group": "small"}))
    put(store, *(step(f"{n}", {"group": "large"}) for n in range(9)))
    acknowledge_one(store, Completed(*take(store)))
    assert [claim.id for claim in take(store, want=3)] == ["0", "a1", "1"]


def test_blocked_jobs_are_listed_in_their_order(store):
    """An export lists them, and importing it must not reorder a sequence."""
    ids = [f"a{n}" for n in range(250, 0, -1)]
    put(store, *map(step, ids))
    assert listed(store, State.PENDING) + listed(store, State.DELAYED) == ids
