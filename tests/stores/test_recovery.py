"""What recovery decides, records and logs for the jobs of a dead worker. The tests in `tests/master` kill real ones."""

import logging
from dataclasses import replace
from unittest.mock import Mock

import pytest

from batchq import App, fixed
from batchq.core.formats.record import summarize
from batchq.core.formats.states import ResultCode
from batchq.core.jobs.attempt import RetryOptions
from batchq.core.util.clock import monotonic_ns
from batchq.job import Buried, Claim, Completed, Leases, Lost, Released, Retried, pack_row
from batchq.stores import recovery
from batchq.stores.recovery import LEASE_EXPIRED, Death, LeaseWatch, RecoverySettings, decide, reap
from batchq.system.scoreboard import HandlerCall
from tests.support.operations import Q, acknowledge_one, active, read, register_worker, retried, take

CRASHED = Death("crashed", "SIGSEGV")
TIMED_OUT = Death("timed_out", "killed")
OPTIONS = RetryOptions(3, fixed(1), "send")
MAX_LOST = 5
A, B = (Claim(Q, job_id, 1, pack_row("send")) for job_id in "ab")


@pytest.fixture
def app():
    with App("memory:") as app:
        yield app


@pytest.fixture
def store(app):
    register_worker(app.store)
    return app.store


@pytest.fixture
def events(caplog):
    """A function that returns the names of the logged events."""
    caplog.set_level(logging.INFO, "batchq")
    return lambda: [record.batchq["event"] for record in caplog.records]


def policy(meter=None, **options):
    return RecoverySettings(lambda claim: replace(OPTIONS, **options), MAX_LOST, max_crashes=3, meter=meter)


def call_of(claim, *, in_progress=True, **fields):
    return HandlerCall(1, in_progress, claim.token, monotonic_ns(), 1000, Q, claim.id, "send", **fields)


def kinds(outcomes):
    return [type(outcome) for outcome in outcomes]


@pytest.mark.parametrize(
    ("in_progress", "expected"),
    [((True, True), [Lost, Lost]), ((True, False), [Retried, Retried]), ((False, False), [Lost, Lost])],
)
def test_crash_counts_as_an_attempt_only_with_a_single_suspect(in_progress, expected):
    calls = [call_of(A, in_progress=in_progress[0]), call_of(B, in_progress=in_progress[1])]
    assert kinds(decide([A, B], "w1", CRASHED, calls, policy(), 0)) == expected


def test_crash_before_any_handler_blames_only_a_job_that_was_often_released():
    claims = [A._replace(token=MAX_LOST, forgiven=MAX_LOST - 1), B._replace(token=MAX_LOST + 1, forgiven=MAX_LOST)]
    assert kinds(decide(claims, "w1", CRASHED, [], policy(), 0)) == [Released, Lost]


def test_error_names_the_job_as_a_likely_cause_once_it_is_a_suspect():
    outcomes = decide([A._replace(lost=1), B._replace(lost=2)], "w1", LEASE_EXPIRED, [], policy(), 0)
    assert [b"keeps happening" in outcome.error for outcome in outcomes] == [False, True]


@pytest.mark.parametrize(
    ("retries_timeout", "fields", "expected"),
    [
        (True, {}, [Retried, Released]),
        (False, {}, [Buried, Released]),
        (False, {"whole": True}, [Buried, Buried]),
        (False, {"whole": True, "is_part": True}, [Retried, Retried]),
    ],
)
def test_timeout_ends_only_jobs_that_were_in_the_call_and_do_not_retry_it(retries_timeout, fields, expected):
    calls = [call_of(A, **fields)]
    assert kinds(decide([A, B], "w1", TIMED_OUT, calls, policy(retries_timeout=retries_timeout), 0, calls)) == expected


@pytest.mark.parametrize(
    ("death", "has_started", "options", "expected"),
    [
        (CRASHED, False, {}, ["released"]),
        (LEASE_EXPIRED, False, {}, ["reaped_lost"]),
        (CRASHED, True, {}, ["reaped"]),
        (CRASHED, True, {"max_attempts": 1}, ["reaped", "died"]),
        (CRASHED, True, {"max_attempts": 1, "is_durable": True}, ["reaped", "died", "step_not_undone"]),
        (TIMED_OUT, True, {"retries_timeout": False}, ["died"]),
    ],
)
def test_outcome_is_logged_and_the_lease_is_deleted(store, events, death, has_started, options, expected):
    claim = active(store, "a")
    calls = [call_of(claim)] if has_started else []
    timed_out = calls if death is TIMED_OUT else []
    assert reap(store, Q, "w1", death, policy(**options), runs=calls, timed_out=timed_out) == 1
    assert events() == expected
    assert store.leases(Q).ends == {}


def test_job_of_a_killed_worker_is_logged_as_retried(store, caplog):
    reap(store, Q, "w1", CRASHED, policy(), runs=[call_of(active(store, "a"))])
    assert [record.batchq["outcome"] for record in caplog.records] == ["retried"]


def test_job_whose_own_acknowledgement_arrives_first_is_neither_reported_nor_counted(store, events, monkeypatch):
    claim, seal, meter = active(store, "a"), store.seal, Mock()

    def seal_and_complete(*args):
        sealed = seal(*args)
        acknowledge_one(store, Completed(claim, b"1", 60_000))
        return sealed

    monkeypatch.setattr(store, "seal", seal_and_complete)
    calls = [call_of(claim)]
    reap(store, Q, "w1", TIMED_OUT, policy(meter, retries_timeout=False), runs=calls, timed_out=calls)
    assert read(store, "a").state == "completed"
    assert (events(), meter.add.call_count) == ([], 0)


@pytest.mark.parametrize(("handler", "counted"), [("send", [(Q, "send")]), ("", [])])
def test_attempt_is_counted_if_its_handler_is_known(store, handler, counted):
    meter = Mock()
    reap(store, Q, "w1", CRASHED, policy(meter, handler=handler), runs=[call_of(active(store, "a"))])
    assert [call.args[:2] for call in meter.add.call_args_list] == counted


def test_features_are_told_of_the_attempt(store, monkeypatch):
    monkeypatch.setattr(recovery.listeners, "record_attempt", record := Mock())
    claim = active(store, "a")
    reap(store, Q, "w1", CRASHED, policy(max_attempts=1), runs=[call_of(claim)])
    [(_, outcome, code, _)] = [call.args for call in record.call_args_list]
    assert (outcome.claim.id, code) == ("a", ResultCode.DEAD)


@pytest.mark.parametrize("is_retry", [False, True])
def test_recorded_wait_starts_when_the_job_became_ready_for_this_attempt(app, is_retry):
    with app.testing() as harness:
        store = app.store
        register_worker(store)
        claim = active(store, "a")
        ready_ms = summarize(claim.row).ready_ms
        if is_retry:
            acknowledge_one(store, retried(claim, 5000))
            ready_ms = read(store, "a").since_ms
            harness.advance(10)
            [claim] = take(store)
        call = Mock(started_ms=ready_ms + 700, in_progress=True)
        reap(store, Q, "w1", CRASHED, policy(history="full"), runs=[call])
        assert [run.wait_ms for run in app.runs(job_id="a", queue=Q)] == [700]


def test_lease_expires_when_it_has_been_seen_for_a_third_of_its_length():
    watch, leases = LeaseWatch(30_000), Leases(1000, {"ended": 1000, "alive": 1001})
    assert [watch.expired(Q, leases, now) for now in (0, 9, 10)] == [[], [], [("ended", 1000)]]


def test_lease_that_was_renewed_between_two_reads_is_watched_anew():
    watch = LeaseWatch(30_000)
    watch.expired(Q, Leases(1000, {"w1": 500}), 0)
    assert [watch.expired(Q, Leases(1000, {"w1": 600}), now) for now in (10, 20)] == [[], [("w1", 600)]]


def test_forgotten_queue_is_watched_anew():
    watch, leases = LeaseWatch(30_000), Leases(1000, {"w1": 0})
    watch.expired(Q, leases, 0)
    watch.forget(Q)
    assert [watch.expired(Q, leases, now) for now in (10, 20)] == [[], [("w1", 0)]]
