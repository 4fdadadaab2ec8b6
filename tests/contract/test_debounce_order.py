"""The times and order of debounced calls, which count from when a call was made and not from its arrival."""

import pytest

from batchq.core.formats.checkpoint import pack_checkpoint
from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.gates import Admission, LimiterSpec
from batchq.core.storage.store import RetentionPeriods
from batchq.job import Buried, Completed
from tests.contract.policies import offer, with_policy
from tests.support.operations import (
    OUTCOMES,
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
    totals,
)

pytestmark = pytest.mark.usefixtures("host_clock")

#: The limiter that the runner gives to every debounced job.
ONE_AT_A_TIME = LimiterSpec("debounce k", limit=1)


@pytest.fixture
def store(backend):
    store = backend.open(RetentionPeriods(remember_ms=60_000))
    register_worker(store)
    return store


def debounced(job_id):
    return with_policy(a_job(job_id, job_id), unique="k", debounce_ms=1000, max_wait_ms=10_000)


def immediate(job_id):
    """A call with `debounce=False` of a debounced handler."""
    return with_policy(a_job(job_id, job_id), unique="k", immediate=True)


def made_earlier(store, job, age_ms):
    return job.backdated(store.now_ms() - age_ms, store.now_ms())


def admit(store, claim):
    return store.admit(Q, "w1", [Admission(claim, (ONE_AT_A_TIME,))])[0]


def claimed(store, job_id):
    put(store, immediate(job_id))
    [claim] = take(store)
    assert claim.id == job_id
    return claim


def started(store, job_id):
    claim = claimed(store, job_id)
    assert admit(store, claim) is ResultCode.OK
    return claim


def test_delay_deadline_and_debounce_count_from_the_call(store):
    now = store.now_ms()
    put(store, made_earlier(store, with_policy(a_job("a", delay_ms=2000), ttl_ms=5000), 300))
    assert (read(store, "a").since_ms, read(store, "a").deadline_ms) == (now + 1700, now + 4700)
    put(store, made_earlier(store, debounced("b"), 300))
    assert read(store, "b").since_ms == now + 700
    assert offer(store, made_earlier(store, debounced("c"), 100)) == "b"
    assert read(store, "b").since_ms == now + 900


def test_older_call_does_not_replace_a_newer_one(store, clock):
    put(store, debounced("a"))
    clock.advance(500)
    before = read(store, "a")
    assert offer(store, made_earlier(store, debounced("older"), 501)) == "a"
    assert read(store, "a") == before
    assert offer(store, made_earlier(store, debounced("newer"), 499)) == "a"
    assert read(store, "a").args == ["newer"]


def test_older_call_is_dropped_once_a_newer_one_is_claimed(store):
    claimed(store, "a")
    assert offer(store, made_earlier(store, debounced("older"), 1)) == "a"
    assert (read(store, "a").args, store.get(Q, "older")) == (["a"], None)


def test_started_call_is_remembered_for_a_time(store, clock):
    acknowledge_one(store, Completed(started(store, "a")))
    older = made_earlier(store, debounced("older"), 1)
    clock.advance(59_999)
    store.promote(Q)
    results = store.enqueue(Q, [older])
    assert (results.codes, results.holders) == ([ResultCode.KNOWN], {"older": "older"})
    clock.advance(1)
    store.promote(Q)
    put(store, older)


def test_call_without_its_debounce_replaces_the_waiting_call_and_runs_now(store):
    put(store, debounced("a"))
    assert offer(store, immediate("b")) == "a"
    assert [claim.id for claim in take(store)] == ["a"]
    assert read(store, "a").args == ["b"]


def test_job_that_waits_for_a_limiter_gets_new_arguments_and_is_not_postponed(store, clock):
    store.trip(Q, ONE_AT_A_TIME.name, 500)
    assert admit(store, claimed(store, "a")) is ResultCode.PARKED
    assert offer(store, debounced("b")) == "a"
    clock.advance(500)
    [claim] = take(store)
    assert (admit(store, claim), read(store, "a").args) == (ResultCode.OK, ["b"])


@pytest.mark.parametrize("progress", ["attempt", "checkpoint"])
def test_waiting_job_that_has_made_progress_keeps_its_arguments(store, clock, progress):
    claim = started(store, "a")
    if progress == "checkpoint":
        store.checkpoint(Q, "w1", claim, 1, pack_checkpoint(store.now_ms(), b"1", None))
    acknowledge_one(store, OUTCOMES["retry" if progress == "attempt" else "snooze"](claim))
    clock.advance(10_000)
    store.trip(Q, ONE_AT_A_TIME.name, 500)
    assert admit(store, *take(store)) is ResultCode.PARKED
    put(store, debounced("b"))
    assert read(store, "a").args == ["a"]


@pytest.mark.parametrize("outcome", [retried, OUTCOMES["snooze"], OUTCOMES["release"], lost])
def test_older_call_does_not_wait_for_another_attempt(store, outcome):
    claim = started(store, "a")
    put(store, debounced("b"))
    assert acknowledge_one(store, outcome(claim)) is ResultCode.SUPERSEDED
    assert (store.get(Q, "a"), totals(store)["cancelled"]) == (None, 1)
    assert offer(store, debounced("c")) == "b"


def test_older_call_does_not_wait_for_a_limiter(store):
    started(store, "a")
    b = claimed(store, "b")
    put(store, debounced("c"))
    assert admit(store, b) is ResultCode.SUPERSEDED
    assert store.gates(Q)[0].waiting == 0


def test_older_call_without_attempts_left_is_dead(store):
    claim = started(store, "a")
    put(store, debounced("b"))
    assert acknowledge_one(store, retried(claim, max_attempts=1)) is ResultCode.DEAD


def test_claimed_call_starts_while_the_newer_one_waits(store, clock):
    claim = claimed(store, "a")
    clock.advance(1)
    put(store, debounced("b"))
    assert admit(store, claim) is ResultCode.OK


@pytest.mark.parametrize("has_ended", [False, True])
def test_claimed_call_does_not_start_after_a_newer_one(store, clock, has_ended):
    older = claimed(store, "a")
    clock.advance(1)
    newer = started(store, "b")
    if has_ended:
        acknowledge_one(store, Completed(newer))
    assert admit(store, older) is ResultCode.SUPERSEDED
    assert listed(store, State.DELAYED) == []


def test_requeue_does_not_run_an_older_call(store, clock):
    acknowledge_one(store, Buried(started(store, "a"), "buried", an_error()))
    clock.advance(1)
    newer = started(store, "b")
    results = store.requeue(Q, ["a"])
    assert (results.codes, results.holders) == ([ResultCode.DUPLICATE], {"a": "b"})
    acknowledge_one(store, Buried(newer, "buried", an_error()))
    assert store.requeue(Q, ["a", "b"]).codes == [ResultCode.SUPERSEDED, ResultCode.OK]
    assert admit(store, *take(store)) is ResultCode.OK


def test_call_with_its_own_delay_does_not_run_early_as_the_waiting_job(store, clock):
    put(store, debounced("a"))
    put(store, immediate("b")._replace(delay_ms=60_000))
    clock.advance(59_999)
    assert [claim.id for claim in take(store, want=2)] == ["a"]
    assert read(store, "a").args == ["a"]


def test_older_call_does_not_start_after_the_key_was_freed_by_a_cancellation(store, clock):
    claim = claimed(store, "a")
    put(store, debounced("b"))
    store.cancel(Q, ["b"])
    put(store, made_earlier(store, immediate("older"), 1))
    assert admit(store, claim) is ResultCode.OK
    acknowledge_one(store, Completed(claim))
    assert admit(store, *take(store)) is ResultCode.SUPERSEDED


def test_debounced_call_does_not_release_a_job_from_its_sequence(store, clock):
    put(store, with_policy(a_job("a"), sequence="s"), with_policy(a_job("b"), sequence="s", unique="k"))
    assert offer(store, with_policy(a_job("c"), unique="k", debounce_ms=1000)) == "b"
    clock.advance(60_000)
    store.promote(Q)
    assert listed(store, State.PENDING) == ["a"]
