"""A delayed job can be made ready before it is due."""

from batchq import ResultCode, State
from batchq.core.storage.gates import Admission, LimiterSpec
from tests.support.operations import (
    Q,
    a_job,
    acknowledge_one,
    active,
    listed,
    put,
    read,
    register_worker,
    retried,
    take,
)


def test_scheduled_jobs_and_retries_join_the_end_of_their_priority(store, clock):
    acknowledge_one(store, retried(active(store, "retry", register_worker(store)), 60_000))
    put(store, "ready", a_job("later", "x" * 2000, delay_ms=60_000), a_job("urgent", delay_ms=60_000, priority=5))
    clock.advance(1000)
    codes = store.expedite(Q, ["later", "retry", "urgent", "later", "ready", "missing"])
    assert codes == [ResultCode.OK] * 3 + [ResultCode.REFUSED] * 2 + [ResultCode.UNKNOWN]
    assert listed(store, State.PENDING) == ["urgent", "ready", "later", "retry"]
    assert {read(store, name).since_ms for name in ("later", "retry", "urgent")} == {store.now_ms()}
    assert read(store, "later").args == ["x" * 2000]
    assert read(store, "retry").errors[0]["error"] == "boom"
    assert [claim.attempt for claim in take(store, want=4)] == [1, 1, 1, 2]


def test_a_job_that_waits_for_a_limiter_keeps_its_place(store):
    register_worker(store)
    store.admit(Q, "w1", [Admission(active(store, name), (LimiterSpec("api", limit=1),)) for name in "abc"])
    assert store.expedite(Q, ["a", "c"]) == [ResultCode.REFUSED, ResultCode.PARKED]
    assert store.monitor().waiting(Q, "api", 10) == ["b", "c"]
