"""The schedule operation, and the scheduler and admin actions that are built on it."""

import logging

import pytest

from batchq import ConfigError, ResultCode, State, StoreUnavailable
from batchq.core.formats.schedule import DELETE_MS, INACTIVE_MS, REFRESH_MS, ScheduleChange
from batchq.features.schedules.queries import (
    ScheduleError,
    list_schedules,
    pause_schedule,
    resume_schedule,
    run_schedule,
)
from batchq.features.schedules.scheduler import delete_abandoned
from tests.support.operations import (
    DAY_MS,
    OUTCOMES,
    Q,
    a_job,
    acknowledge_one,
    listed,
    pages,
    put_in_state,
    register_worker,
    take,
)
from tests.support.schedules import counts, master, tick


def test_a_change_applies_once_with_its_job(store):
    changes = [ScheduleChange("s", b"", b"1", a_job("a")), ScheduleChange("t", b"", b"2", a_job("b", priority=5))]
    assert store.schedule(Q, changes) == [(ResultCode.OK, b"1"), (ResultCode.OK, b"2")]
    assert store.schedule(Q, changes) == [(ResultCode.STALE, b"1"), (ResultCode.STALE, b"2")]
    assert listed(store, State.PENDING) == ["b", "a"]
    assert store.schedule(Q, [ScheduleChange("s", b"1", b"")]) == [(ResultCode.OK, b"")]
    assert store.schedules(Q) == {"t": b"2"}
    assert store.scheduled_queues() == store.queues() == [Q]


def test_a_change_does_not_apply_if_its_job_is_refused(store):
    with pytest.raises(ConfigError, match="batch"):
        store.schedule(Q, [ScheduleChange("s", b"", b"1", a_job("a", batch="missing"))])
    assert store.schedules(Q) == {}


def test_a_change_waits_for_an_unfinished_job(store):
    register_worker(store)
    for state in (State.DEAD, State.COMPLETED, State.ACTIVE, State.DELAYED, State.PENDING):
        put_in_state(store, state, state.value)
        store.schedule(Q, [ScheduleChange(state.value, b"", b"1", after=state.value)])
    assert set(store.schedules(Q)) == {"dead", "completed"}


@pytest.mark.gate
def test_masters_that_restart_in_turn_enqueue_each_tick_once(store, clock):
    masters = [master(store, every=1) for _ in range(3)]
    for n in range(1, 31):
        tick(clock, *masters)
        assert counts(store) == (n, 0, 0)
        masters = [*masters[1:], master(store, every=1)]


@pytest.mark.parametrize("timing", [{"every": 60}, {"cron": "* * * * *"}])
def test_only_the_newest_tick_runs_after_downtime(store, clock, timing, caplog, monkeypatch):
    monkeypatch.setattr(logging.getLogger("batchq"), "propagate", True)
    master(store, **timing)
    assert counts(store) == (0, 0, 0)
    clock.advance(5 * 60_000 + 7000)
    master(store, **timing)
    assert counts(store) == (1, 4, 0)
    [one] = list_schedules(store)
    assert (one.last_ms, one.next_ms) == (store.now_ms() - 7000, store.now_ms() + 53_000)
    assert "ticks_missed queue=mail schedule=s ticks=4" in caplog.text
    clock.advance(2 * 60_000)
    master(store, **timing, max_lateness=5)
    assert counts(store) == (1, 6, 0)


def test_a_deployment_changes_one_schedule_and_removes_another(store, clock):
    old = master(store, ["s", "removed"], cron="@hourly", args=["old"])
    tick(clock, old, ms=40 * 60_000)
    new = master(store, cron="0,30 * * * *", args=["new"])
    assert listed(store, State.PENDING) == []
    tick(clock, old, new, ms=20 * 60_000)
    tick(clock, new, ms=REFRESH_MS)
    run_schedule(store, "s")
    tick(clock, new, ms=30 * 60_000)
    assert [job.args for job in pages(store, State.PENDING)] == [["old"], ["old"], ["new"], ["new"]]
    delete_abandoned(store, Q)
    assert [(one.name, one.state) for one in list_schedules(store)] == [("removed", "inactive"), ("s", "active")]
    tick(clock, new, ms=DELETE_MS)
    delete_abandoned(store, Q)
    assert list(store.schedules(Q)) == ["s"]


def test_monthly_schedule_survives_while_its_pools_are_scaled_to_zero(store, clock):
    master(store, cron="0 6 20 * *")
    for _ in range(3):
        clock.advance(DELETE_MS + 1)
        delete_abandoned(store, Q, is_served=False)
    master(store, cron="0 6 20 * *")
    assert len(listed(store, State.PENDING)) == 1


def test_schedule_of_a_retired_queue_is_deleted_a_week_after_its_tick_unless_paused(store, clock):
    master(store, ["s", "paused"], cron="0 6 20 * *")
    pause_schedule(store, "paused")
    clock.advance(4 * DELETE_MS)
    delete_abandoned(store, Q, is_served=False)
    assert list(store.schedules(Q)) == ["paused"]


def test_without_overlap_ticks_are_skipped_until_the_run_ends(store, clock):
    register_worker(store)
    masters = [master(store, every=1, overlap=False) for _ in range(2)]
    tick(clock, *masters)
    [claim] = take(store)
    for _ in range(3):
        tick(clock, *masters)
    assert counts(store) == (1, 0, 3)
    with pytest.raises(ScheduleError, match=f"job {claim.id} is unfinished"):
        run_schedule(store, "s")
    acknowledge_one(store, OUTCOMES["complete"](claim))
    tick(clock, *masters)
    acknowledge_one(store, OUTCOMES["bury"](*take(store)))
    tick(clock, *masters)
    assert store.purge(Q, State.PENDING, listed(store, State.PENDING)) == 1
    tick(clock, *masters)
    assert counts(store) == (4, 0, 3)


def test_a_pause_survives_restarts_and_is_not_caught_up(store, clock):
    run = master(store, every=1)
    pause_schedule(store, "s")
    tick(clock, run)
    run = master(store, every=1)
    tick(clock, run, ms=5000)
    assert [(one.state, one.next_ms) for one in list_schedules(store)] == [("paused", None)]
    assert [run_schedule(store, "s")] == listed(store, State.PENDING)
    clock.advance(5000)
    resume_schedule(store, "s")
    run()
    assert counts(store) == (1, 0, 0)
    tick(clock, run)
    assert counts(store) == (2, 0, 0)


def test_a_name_on_two_queues_is_paused_on_both_but_needs_a_queue_to_run(store, clock):
    master(store, cron="@daily")
    moved = master(store, queue="other", cron="@daily")
    with pytest.raises(ScheduleError, match="No schedule is named 'x'"):
        pause_schedule(store, "x")
    with pytest.raises(ScheduleError, match="mail, other"):
        run_schedule(store, "s")
    pause_schedule(store, "s")
    assert [one.paused for one in list_schedules(store)] == [True, True]
    tick(clock, moved, ms=INACTIVE_MS + 1)
    assert [run_schedule(store, "s")] == listed(store, State.PENDING, queue="other")


def test_a_lost_or_damaged_record_is_restored(store, clock):
    run = master(store, every=1)
    good = store.schedules(Q)["s"]
    for n, damage in enumerate([b"", b"{", b"[]", b"1", b"{}", good.replace(b'"runs":0', b'"runs":""')], 1):
        store.schedule(Q, [ScheduleChange("s", store.schedules(Q)["s"], damage)])
        assert list_schedules(store) == []
        tick(clock, run)
        assert counts(store) == (n, 0, 0)


def test_clock_set_back_neither_repeats_ticks_nor_stalls_the_schedule(store, clock):
    run = master(store, every=1)
    for step_ms, runs in [(1000, 1), (-5000, 1), (5000, 1), (1000, 2), (-DAY_MS, 2), (1000, 3)]:
        tick(clock, run, ms=step_ms)
        assert counts(store) == (runs, 0, 0)


@pytest.mark.gate
def test_all_schedules_run_when_they_exceed_one_store_call(store, clock):
    tick(clock, master(store, [f"s{n}" for n in range(260)], every=1))
    assert [one.runs for one in list_schedules(store)] == [1] * 260


def test_lost_replies_do_not_duplicate_runs(store, clock, monkeypatch):
    run, send = master(store, every=1), store.schedule

    def fail(queue, changes):
        monkeypatch.undo()
        send(queue, changes)
        raise StoreUnavailable("no reply")

    def resend_after_a_tick(queue, changes):
        monkeypatch.undo()
        send(queue, changes)
        tick(clock, run)
        return send(queue, changes)

    monkeypatch.setattr(store, "schedule", fail)
    with pytest.raises(StoreUnavailable):
        tick(clock, run)
    run()
    assert counts(store) == (1, 0, 0)
    monkeypatch.setattr(store, "schedule", resend_after_a_tick)
    run_schedule(store, "s")
    assert counts(store) == (3, 0, 0)


def test_a_running_master_that_wakes_late_skips_ticks(store, clock):
    run = master(store, every=1, max_lateness=0.2)
    for step_ms, expected in [(1200, (1, 0, 0)), (1001, (1, 1, 0)), (2799, (2, 3, 0))]:
        tick(clock, run, ms=step_ms)
        assert counts(store) == expected
