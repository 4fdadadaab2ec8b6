"""Deadlines of waiting jobs."""

from batchq.core.formats.batch import NewBatch
from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.gates import Admission, LimiterSpec
from batchq.job import Buried, Completed
from tests.contract.policies import index_size, offer, with_policy
from tests.support.operations import (
    Q,
    a_job,
    acknowledge_one,
    listed,
    put,
    read,
    register_worker,
    retried,
    take,
    totals,
)


def expiring(job_id, *args, **options):
    return with_policy(a_job(job_id, *args), ttl_ms=5000)._replace(**options)


def sweep(store):
    overdue = store.promote(Q).overdue
    return [job_id for job_id, code in zip(overdue, store.expire(Q, overdue), strict=True) if code is ResultCode.OK]


def test_waiting_jobs_expire_in_a_paused_queue(backend, store, clock):
    put(store, "plain", expiring("a"), expiring("b", priority=5), expiring("c", delay_ms=9000))
    store.pause(Q)
    clock.advance(4999)
    assert sweep(store) == []
    assert store.expire(Q, ["a", "plain", "unknown"]) == [ResultCode.REFUSED] * 3
    clock.advance(1)
    assert sweep(store) == ["a", "b", "c"]
    job = read(store, "a")
    assert (job.job, job.state, job.reason, job.deadline_ms) == ("send", State.DEAD, "expired", store.now_ms())
    assert store.expire(Q, ["a"]) == [ResultCode.REFUSED]
    assert (totals(store)["dead"], index_size(backend, store)) == (3, 0)


def test_running_job_may_complete_but_is_not_retried(store, clock):
    register_worker(store)
    put(store, expiring("a"), expiring("b"))
    a, b = take(store, want=2)
    clock.advance(5000)
    assert sweep(store) == []
    assert store.promote(Q).overdue == ()
    assert acknowledge_one(store, Completed(a)) is acknowledge_one(store, retried(b)) is ResultCode.OK
    clock.advance(1000)
    assert sweep(store) == ["b"]
    assert [error["kind"] for error in read(store, "b").errors] == ["Expired", "ValueError"]


def test_expired_job_leaves_its_limiter(store, clock):
    register_worker(store)
    put(store, "first", expiring("a"), "last")
    claims = take(store, want=3)
    store.admit(Q, "w1", [Admission(claim, (LimiterSpec("g", limit=1),)) for claim in claims])
    clock.advance(5000)
    assert sweep(store) == ["a"]
    assert store.gates(Q)[0].waiting == 1
    acknowledge_one(store, Completed(claims[0]))
    assert [claim.id for claim in take(store)] == ["last"]


def test_expired_probe_does_not_close_a_circuit(store, clock):
    register_worker(store)
    store.trip(Q, "g", 1000)
    clock.advance(1001)
    put(store, expiring("a"))
    [claim] = take(store)
    assert store.admit(Q, "w1", [Admission(claim, (LimiterSpec("g", threshold=1, reset_ms=1000),))]) == [ResultCode.OK]
    acknowledge_one(store, Buried(claim, "expired", b""))
    assert [gate.phase for gate in store.gates(Q)] == ["open"]


def test_requeue_lifts_the_deadline(store, clock):
    arguments = {"small": "x!expires", "large": "x" * 2000}
    put(store, *(expiring(*item) for item in arguments.items()))
    clock.advance(5000)
    assert store.requeue(Q, sweep(store)).codes == [ResultCode.OK] * 2
    assert store.expire(Q, list(arguments)) == [ResultCode.REFUSED] * 2
    for job_id, argument in arguments.items():
        job = read(store, job_id)
        assert (job.deadline_ms, job.args, len(job.errors)) == (None, [argument], 1)


def test_expired_member_ends_its_batch_as_a_failure(store, clock):
    callback = b'"job":"send","args":[{"id":"b"'
    store.begin(Q, NewBatch("b", "", callback, callback))
    put(store, expiring("a", batch="b"))
    store.close_batch(Q, "b")
    clock.advance(5000)
    sweep(store)
    assert (store.batch(Q, "b").dead, listed(store, State.PENDING)) == (1, ["b.complete"])


def test_overdue_job_does_not_absorb_a_new_one(store, clock):
    a, b, c = (with_policy(a_job(name), unique="k", ttl_ms=5000) for name in "abc")
    put(store, a)
    clock.advance(5000)
    put(store, b)
    assert sweep(store) == ["a"]
    assert offer(store, c) == "b"


def test_jobs_deep_in_a_backlog_expire_over_several_sweeps(store, clock, monkeypatch):
    monkeypatch.setattr("batchq.stores.redis.store.MAX_PENDING_SCAN", 1000)
    store.enqueue(Q, [*(a_job() for _ in range(1000)), expiring("a"), expiring("b")])
    clock.advance(5000)
    first = sweep(store)
    assert len(first) == (1 if store.traits.kind == "redis" else 2)
    clock.advance(1000)
    assert first + sweep(store) == ["a", "b"]


def test_requeue_lifts_the_deadline_of_a_job_that_the_first_release_forwarded(store):
    register_worker(store)
    put(store, a_job("a", row=b'{"job":"send!expires","policy":{"ttl":5,"since":1}}'))
    assert read(store, "a").deadline_ms == 6
    acknowledge_one(store, Buried(*take(store), "expired", b""))
    store.requeue(Q, ["a"])
    assert read(store, "a").deadline_ms is None


def test_job_that_expires_before_its_retry_is_not_described_as_suspended(store, clock):
    register_worker(store)
    put(store, expiring("a"))
    acknowledge_one(store, retried(*take(store)))
    clock.advance(5000)
    assert sweep(store) == ["a"]
    assert read(store, "a").errors[0]["error"] == "The deadline passed before the job could start."
