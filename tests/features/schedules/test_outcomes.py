"""Recorded outcomes of scheduled runs, the failing and overdue flags, and their metrics."""

import pytest
from prometheus_client.parser import text_string_to_metric_families

from batchq import ResultCode
from batchq.admin.checks.inspection import Inspection
from batchq.admin.checks.schedules import declared_schedules
from batchq.core.formats.schedule import DELETE_MS, INACTIVE_MS, ScheduleChange
from batchq.core.settings.config import Settings
from batchq.core.storage.gates import Admission, LimiterSpec
from batchq.features.metrics import store_metrics
from batchq.features.schedules.outcomes import KEPT
from batchq.features.schedules.queries import (
    ScheduleError,
    delete_schedule,
    list_schedules,
    pause_schedule,
    resume_schedule,
)
from batchq.features.schedules.scheduler import delete_abandoned
from batchq.job import Retried, Snoozed
from tests.support.operations import DAY_MS, Q, a_job, put, register_worker, take
from tests.support.schedules import BURY, COMPLETE, ERROR, end, master, tick

HOUR_MS = 3_600_000


def advance_past_the_hour(store, clock):
    """Set the clock to just after a full hour, so that no tick of an hourly schedule falls due by itself."""
    clock.advance(HOUR_MS - store.now_ms() % HOUR_MS + 1000)


@pytest.fixture
def run(store, clock):
    advance_past_the_hour(store, clock)
    return master(store, every=3600)


def check(store):
    return declared_schedules(Inspection(store, Settings()))


def schedule(store):
    [one] = list_schedules(store)
    return one


def metrics(store, *queues):
    """Return the values by name and the last label."""
    return {
        (sample.name.removeprefix("batchq_"), sample.labels.get("schedule") or sample.labels.get("queue")): sample.value
        for family in text_string_to_metric_families(store_metrics(store, queues))
        for sample in family.samples
    }


def test_the_last_success_outlives_the_list_of_outcomes(store, clock, run):
    tick(clock, run, ms=HOUR_MS)
    job_id = end(store, COMPLETE, 1500)
    first = schedule(store)
    assert [(one.job_id, one.outcome, one.duration_ms) for one in first.outcomes] == [(job_id, "completed", 1500)]
    assert (first.marks, first.last_success_ms) == ([], first.outcomes[0].ended_ms)
    assert [finding.level for finding in check(store)] == ["ok"]
    for _ in range(KEPT + 1):
        tick(clock, run, ms=HOUR_MS)
        job_id = end(store, BURY)
    one = schedule(store)
    assert [outcome.outcome for outcome in one.outcomes] == ["dead"] * KEPT
    assert (one.marks, one.last_success_ms, one.outcomes[0].job_id) == (["failing"], first.last_success_ms, job_id)
    found = metrics(store)
    assert (found["schedule_failing", "s"], found["schedule_last_duration_seconds", "s"]) == (1, 0.25)
    assert found["schedule_last_success_timestamp_seconds", "s"] == first.last_success_ms / 1000
    [finding] = check(store)
    assert (finding.level, finding.text) == ("warn", "schedule s is failing: its last run died")
    assert job_id in finding.advice

    store.requeue(Q, [job_id])
    end(store, COMPLETE)
    assert (schedule(store).marks, len(schedule(store).outcomes)) == ([], KEPT)


def test_a_run_has_the_outcome_of_its_latest_attempt(store, clock, run):
    tick(clock, run, ms=HOUR_MS)
    job_id = end(store, lambda claim: Snoozed(claim, 1000))
    assert (schedule(store).outcomes, schedule(store).last_state) == ((), "delayed")
    for expected in ("retried", "dead"):
        store.expedite(Q, [job_id])
        end(store, lambda claim: Retried(claim, 600_000, 2, ERROR))
        assert ([one.outcome for one in schedule(store).outcomes], schedule(store).failing) == ([expected], True)


def test_schedule_is_failing_when_its_job_died_without_a_recorded_outcome(store, clock, run):
    tick(clock, run, ms=HOUR_MS)
    store.acknowledge(Q, "w1", list(map(BURY, take(store, register_worker(store)))))
    assert schedule(store).marks == ["failing"]


def test_a_schedule_is_overdue_without_a_pool_and_raises_the_backlog(store, clock, run):
    assert metrics(store)["queue_backlog", Q] == 0
    clock.advance(HOUR_MS)
    assert (schedule(store).state, schedule(store).marks, metrics(store)["queue_backlog", Q]) == ("inactive", [], 1)
    clock.advance(600_000)
    assert schedule(store).marks == ["overdue"]
    assert metrics(store)["schedule_overdue_seconds", "s"] > 600
    assert "no running pool declares it" in next(check(store)).text
    pause_schedule(store, "s")
    assert (schedule(store).marks, metrics(store)["queue_backlog", Q]) == ([], 0)


def test_runs_that_no_worker_starts_are_overdue_although_the_newest_is_recent(store, clock, run):
    tick(clock, run, ms=HOUR_MS)
    assert (schedule(store).last_state, schedule(store).marks) == ("pending", [])
    tick(clock, run, ms=HOUR_MS)
    assert round(schedule(store).overdue_ms / HOUR_MS) == 1
    assert "no worker has started it" in next(check(store)).text
    end(store, COMPLETE)
    end(store, COMPLETE)
    assert schedule(store).marks == []


def test_the_first_run_after_a_pause_is_not_overdue(store, clock, run):
    pause_schedule(store, "s")
    tick(clock, run, ms=DAY_MS)
    resume_schedule(store, "s")
    tick(clock, run, ms=HOUR_MS)
    assert (schedule(store).last_state, schedule(store).marks) == ("pending", [])


def test_outcomes_follow_a_schedule_to_another_queue_and_are_deleted_with_it(store, clock, run):
    tick(clock, run, ms=HOUR_MS)
    end(store, COMPLETE)
    before = schedule(store)
    clock.advance(INACTIVE_MS)
    moved = master(store, queue="other", every=3600)
    tick(clock, moved, ms=DELETE_MS + 1000)
    delete_abandoned(store, Q)
    assert store.schedules(Q, outcomes=True) == {}
    assert (schedule(store).outcomes, schedule(store).last_success_ms) == (before.outcomes, before.last_success_ms)

    with pytest.raises(ScheduleError, match="Remove it from the app first"):
        delete_schedule(store, "s")
    clock.advance(2 * INACTIVE_MS)
    delete_schedule(store, "s")
    assert store.schedules("other") == store.schedules("other", outcomes=True) == {}


@pytest.mark.parametrize("damage", [b"{", b'{"runs":[[1,"a","dead","x",null]],"success_ms":0}'])
def test_damaged_outcomes_are_replaced_and_the_record_is_left_alone(store, clock, run, damage):
    tick(clock, run, ms=HOUR_MS)
    records = store.schedules(Q)
    store.schedule(Q, [ScheduleChange("s", b"", damage, of_outcomes=True)])
    assert schedule(store).outcomes == ()
    end(store, COMPLETE)
    assert (len(schedule(store).outcomes), store.schedules(Q)) == (1, records)


def test_the_backlog_has_due_jobs_but_not_limited_or_paused_ones(store, clock):
    put(store, "running", "limited-1", "limited-2", "limited-3")
    admissions = [
        Admission(claim, (LimiterSpec("g", limit=1),)) for claim in take(store, register_worker(store), want=4)
    ]
    assert store.admit(Q, "w1", admissions) == [ResultCode.OK, *[ResultCode.PARKED] * 3]
    store.trip(Q, "g", HOUR_MS)
    put(store, a_job("due", delay_ms=30_000), a_job("later", delay_ms=DAY_MS))
    clock.advance(90_000)
    put(store, a_job("urgent", priority=5))
    found = metrics(store, Q, "unused")
    assert [found[name, Q] for name in ("queue_backlog", "queue_limited", "queue_open_circuits")] == [3, 3, 1]
    assert found["queue_limited_age_seconds", Q] == found["queue_lag_seconds", Q] >= 90
    assert (found["queue_backlog", "unused"], found["queue_pools", Q], found["pools", None]) == (0, 0, 0)
    # All but the first of the limited jobs fall due for a check.
    clock.advance(600_000)
    assert (store.stats(Q).due, metrics(store)["queue_backlog", Q]) == (3, 3)
    store.pause(Q)
    assert metrics(store)["queue_backlog", Q] == 1
