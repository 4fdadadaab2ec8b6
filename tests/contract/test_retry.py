"""Retrying failed jobs until they run out of attempts."""

import pytest

from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.store import Store
from batchq.core.util.clock import MAX_FIRE_MS
from batchq.job import ERRORS_KEPT, Released, Retried, Snoozed
from tests.support.operations import (
    Q,
    a_job,
    acknowledge_one,
    active,
    an_error,
    listed,
    nonzero,
    put,
    read,
    register_worker,
    retried,
    take,
    totals,
)
from tests.support.stores import Backend


def claim_again(store: Store, clock: Backend, id: str = "a") -> object:
    """Advance past the retry delay, and return the job's next claim."""
    clock.advance(20_000)
    claims = {claim.id: claim for claim in take(store, want=10)}
    return claims[id]


def test_failed_job_is_delayed_by_the_given_backoff(store: Store) -> None:
    register_worker(store)
    claim = active(store, "a")
    before = store.now_ms()
    assert store.acknowledge(Q, "w1", [retried(claim, 45_678)]) == [ResultCode.OK]
    job = read(store, "a")
    assert (job.state, job.attempts, job.worker) == (State.DELAYED, 1, "")
    assert before + 45_678 <= job.since_ms <= store.now_ms() + 45_679
    assert nonzero(store) == {"enqueued": 1, "retried": 1}


def test_retry_is_ordered_among_other_delayed_jobs(store: Store, clock: Backend) -> None:
    register_worker(store)
    claim = active(store, "retry", priority=0)
    put(store, a_job("sooner", delay_ms=30_000), a_job("later", delay_ms=50_000))
    store.acknowledge(Q, "w1", [retried(claim, 40_000)])
    assert listed(store, State.DELAYED) == ["sooner", "retry", "later"]
    clock.advance(60_000)
    store.promote(Q)
    assert listed(store, State.PENDING) == ["sooner", "retry", "later"]


def test_retry_keeps_its_priority(store: Store, clock: Backend) -> None:
    register_worker(store)
    claim = active(store, "a", priority=5)
    store.acknowledge(Q, "w1", [retried(claim)])
    put(store, a_job("five", priority=5), a_job("plain"))
    clock.advance(20_000)
    store.promote(Q)
    assert listed(store, State.PENDING) == ["five", "a", "plain"]
    assert read(store, "a").priority == 5


def test_delay_of_zero_is_due_at_once(store: Store, clock: Backend) -> None:
    register_worker(store)
    claim = active(store, "a")
    assert store.acknowledge(Q, "w1", [retried(claim, 0)]) == [ResultCode.OK]
    clock.advance(5)
    store.promote(Q)
    assert listed(store, State.PENDING) == ["a"]


def test_delay_is_capped_at_the_maximum_due_time(store: Store) -> None:
    register_worker(store)
    claim = active(store, "a")
    assert store.acknowledge(Q, "w1", [retried(claim, 10**15)]) == [ResultCode.OK]
    assert read(store, "a").since_ms == MAX_FIRE_MS
    put(store, a_job("b", delay_ms=60_000))
    assert listed(store, State.DELAYED) == ["b", "a"]


def test_jobs_retried_with_the_same_delay_keep_their_order(store: Store, clock: Backend) -> None:
    register_worker(store)
    put(store, *(f"{chr(122 - n)}" for n in range(20)))
    claims = take(store, want=20)
    store.acknowledge(Q, "w1", [retried(claim) for claim in claims])
    assert listed(store, State.DELAYED) == [claim.id for claim in claims]
    clock.advance(20_000)
    assert [claim.id for claim in take(store, want=20)] == [claim.id for claim in claims]


def test_job_is_dead_when_its_attempts_are_spent(store: Store, clock: Backend) -> None:
    register_worker(store)
    claim = active(store, "a")
    for n in (1, 2):
        assert (
            acknowledge_one(store, retried(claim, max_attempts=3, error=an_error(f"e{n}", attempt=n))) is ResultCode.OK
        )
        claim = claim_again(store, clock)
    before = store.now_ms()
    assert acknowledge_one(store, retried(claim, max_attempts=3, error=an_error("e3", attempt=3))) is ResultCode.DEAD
    job = read(store, "a")
    assert (job.state, job.reason, job.attempts, job.attempt) == (State.DEAD, "max_attempts", 3, 3)
    assert before <= job.since_ms <= store.now_ms()
    assert [(error["error"], error["attempt"]) for error in job.errors] == [("e3", 3), ("e2", 2), ("e1", 1)]
    assert nonzero(store) == {"enqueued": 1, "retried": 2, "promoted": 2, "dead": 1}


@pytest.mark.parametrize(
    ("cause", "reason"), [("failed", "max_attempts"), ("crashed", "crashed"), ("timed_out", "timed_out")]
)
def test_dead_reason_is_the_cause_of_the_last_attempt(store: Store, cause: str, reason: str) -> None:
    register_worker(store)
    claim = active(store, "a")
    assert acknowledge_one(store, retried(claim, max_attempts=1, cause=cause, max_crashes=3)) is ResultCode.DEAD
    assert read(store, "a").reason == reason
    assert totals(store)["dead"] == 1
    assert totals(store)["retried"] == 0


def test_job_that_reaches_max_crashes_dies_as_poison(store: Store, clock: Backend) -> None:
    register_worker(store)
    claim = active(store, "a")
    for n in (1, 2):
        assert acknowledge_one(store, retried(claim, cause="crashed", max_crashes=3, max_attempts=10)) is ResultCode.OK
        claim = claim_again(store, clock)
        assert (claim.crashes, claim.attempt) == (n, n + 1)
    assert acknowledge_one(store, retried(claim, cause="crashed", max_crashes=3, max_attempts=10)) is ResultCode.DEAD
    job = read(store, "a")
    assert (job.reason, job.crashes) == ("poison", 3)
    assert totals(store)["crashed"] == 3


def test_failures_and_timeouts_do_not_count_as_crashes(store: Store, clock: Backend) -> None:
    register_worker(store)
    claim = active(store, "a")
    for cause in ("failed", "timed_out", "failed", "timed_out", "crashed"):
        assert acknowledge_one(store, retried(claim, cause=cause, max_crashes=2, max_attempts=10)) is ResultCode.OK
        claim = claim_again(store, clock)
    assert claim.crashes == 1
    assert {name: totals(store)[name] for name in ("timed_out", "crashed", "retried")} == {
        "timed_out": 2,
        "crashed": 1,
        "retried": 5,
    }


def test_releases_and_snoozes_do_not_count_towards_max_attempts(store: Store, clock: Backend) -> None:
    register_worker(store)
    claim = active(store, "a")
    acknowledge_one(store, Released(claim))
    [claim] = take(store)
    acknowledge_one(store, Snoozed(claim, 10_000))
    claim = claim_again(store, clock)
    assert (claim.token, claim.forgiven, claim.attempt) == (3, 2, 1)
    assert acknowledge_one(store, retried(claim, max_attempts=2)) is ResultCode.OK
    claim = claim_again(store, clock)
    assert (claim.token, claim.attempt) == (4, 2)
    assert acknowledge_one(store, retried(claim, max_attempts=2)) is ResultCode.DEAD
    assert read(store, "a").attempt == 2


@pytest.mark.parametrize("cause", ["crashed", "timed_out"])
def test_crash_or_timeout_after_a_cancellation_request_counts_only_as_cancelled(store: Store, cause: str) -> None:
    register_worker(store)
    claim = active(store, "a")
    store.cancel(Q, ["a"])
    assert acknowledge_one(store, retried(claim, cause=cause)) is ResultCode.CANCELLED
    assert nonzero(store) == {"enqueued": 1, "cancelled": 1}


def test_each_retry_in_one_call_gets_its_own_result(store: Store) -> None:
    register_worker(store)
    put(store, "delayed", "spent", "marked", "gone", "poison")
    delayed, spent, marked, gone, poison = take(store, want=5)
    store.cancel(Q, ["marked"])
    acknowledge_one(store, Released(gone))
    codes = store.acknowledge(
        Q,
        "w1",
        [
            retried(delayed, 30_000),
            retried(spent, max_attempts=1),
            retried(marked, max_attempts=1),
            retried(gone),
            retried(poison, cause="crashed", max_crashes=1),
        ],
    )
    assert codes == [ResultCode.OK, ResultCode.DEAD, ResultCode.CANCELLED, ResultCode.STALE, ResultCode.DEAD]
    assert listed(store, State.DELAYED) == ["delayed"]
    assert sorted(listed(store, State.DEAD)) == ["poison", "spent"]
    assert store.get(Q, "marked") is None
    assert [totals(store)[name] for name in ("retried", "dead", "cancelled", "fenced")] == [1, 2, 1, 1]


def test_errors_are_kept_newest_first_and_bounded(store: Store, clock: Backend) -> None:
    register_worker(store)
    claim = active(store, "a")
    for n in range(1, ERRORS_KEPT + 4):
        assert (
            acknowledge_one(store, retried(claim, max_attempts=99, error=an_error(f"e{n}", attempt=n))) is ResultCode.OK
        )
        kept = [error["attempt"] for error in read(store, "a").errors]
        assert kept == list(range(n, max(0, n - ERRORS_KEPT), -1))
        claim = claim_again(store, clock)


@pytest.mark.parametrize(
    "text", ["", "ü€\U0001f40d", "a\nb\r\nc\x00d\x1f", '"quoted" \\back', "%s %d {} %%", "x" * 9000]
)
def test_error_text_passes_unchanged(store: Store, clock: Backend, text: str) -> None:
    register_worker(store)
    claim = active(store, "a")
    assert acknowledge_one(store, retried(claim, error=an_error(text))) is ResultCode.OK
    assert acknowledge_one(store, retried(claim_again(store, clock), error=an_error("second"))) is ResultCode.OK
    [newest, oldest] = read(store, "a").errors
    assert newest["error"] == "second"
    assert oldest["error"] == text[:4096]


def test_retry_without_an_error_adds_no_entry(store: Store) -> None:
    register_worker(store)
    assert acknowledge_one(store, Retried(active(store, "a"), 10_000, 5, b"")) is ResultCode.OK
    assert read(store, "a").errors == ()


def test_retry_does_not_keep_a_due_job_from_being_promoted(store: Store, clock: Backend) -> None:
    register_worker(store)
    claim = active(store, "a")
    put(store, a_job("due", delay_ms=10_000))
    clock.advance(20_000)
    assert acknowledge_one(store, retried(claim, 60_000)) is ResultCode.OK
    store.promote(Q)
    assert listed(store, State.PENDING) == ["due"]
    assert totals(store)["promoted"] == 1


def test_ordinary_failure_is_retried_however_often_the_job_has_crashed(store: Store) -> None:
    register_worker(store)
    acknowledge_one(store, retried(active(store, "a"), 0, cause="crashed", max_crashes=3))
    assert acknowledge_one(store, retried(*take(store), max_crashes=1)) is ResultCode.OK
