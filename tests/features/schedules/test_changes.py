"""Schedules whose definition changes or differs between masters, job ids of ticks, and `spread`."""

import logging

import pytest

from batchq import State
from batchq.core.formats.schedule import INACTIVE_MS, REFRESH_MS, ScheduleChange
from batchq.features.schedules.queries import (
    ScheduleError,
    list_schedules,
    pause_schedule,
    resume_schedule,
    run_schedule,
)
from batchq.job import ID
from tests.support.operations import DAY_MS, OUTCOMES, Q, acknowledge_one, listed, register_worker, take
from tests.support.schedules import counts, master, tick

HOUR_MS = 3_600_000


@pytest.fixture
def conflicts(caplog, monkeypatch):
    monkeypatch.setattr(logging.getLogger("batchq"), "propagate", True)
    return lambda: [line for line in caplog.messages if line.startswith("schedule_conflict")]


def summary(store):
    return [(one.queue, one.state, one.runs) for one in list_schedules(store)]


def test_a_tick_keeps_its_job_id_when_the_store_returns_to_a_snapshot(store, clock):
    names = ["s", "_private", "Sync é", "n" * 200]
    run = master(store, names, every=60)
    snapshot = store.schedules(Q)
    tick(clock, run, ms=60_000)
    ids = listed(store, State.PENDING)
    assert ids[0] == f"s@{store.now_ms()}"
    assert len(set(filter(ID.fullmatch, ids))) == len(names)

    store.purge(Q, State.PENDING, ids)
    store.schedule(Q, [ScheduleChange(name, data, snapshot[name]) for name, data in store.schedules(Q).items()])
    tick(clock, run, ms=REFRESH_MS)
    assert sorted(listed(store, State.PENDING)) == sorted(ids)


def test_a_pause_and_the_counts_follow_a_schedule_to_another_queue_and_back(store, clock):
    tick(clock, master(store, every=1))
    pause_schedule(store, "s")
    clock.advance(1)
    moved = master(store, queue="other", every=1)
    tick(clock, moved, ms=5000)
    assert summary(store) == [("other", "paused", 1)]
    resume_schedule(store, "s", "other")
    tick(clock, moved)
    run_schedule(store, "s")
    assert summary(store) == [("other", "active", 3)]

    tick(clock, moved, ms=1)
    back = master(store, every=1)
    assert summary(store) == [(Q, "active", 3)]
    tick(clock, back)
    assert [store.stats(queue).totals["enqueued"] for queue in (Q, "other")] == [2, 2]


def test_moved_schedule_runs_the_tick_missed_during_the_deployment(store, clock):
    tick(clock, master(store, cron="@hourly"), ms=HOUR_MS)
    clock.advance(HOUR_MS + 60_000)
    master(store, queue="other", cron="@hourly")
    assert summary(store) == [("other", "active", 2)]


def test_run_in_the_previous_queue_prevents_overlap_while_that_queue_has_workers(store, clock):
    tick(clock, master(store, every=1, overlap=False))
    store.register(Q, "w1", 2500)
    take(store)
    clock.advance(1)
    moved = master(store, queue="other", every=1, overlap=False)
    with pytest.raises(ScheduleError, match="unfinished"):
        run_schedule(store, "s")
    for runs in (1, 1, 2, 2):
        tick(clock, moved)
        assert summary(store) == [("other", "active", runs)]


def test_next_run_starts_after_the_run_in_the_previous_queue_ends(store, clock):
    tick(clock, master(store, every=1, overlap=False))
    [claim] = take(store, register_worker(store))
    moved = master(store, queue="other", every=1, overlap=False)
    acknowledge_one(store, OUTCOMES["complete"](claim))
    tick(clock, moved)
    assert len(listed(store, State.PENDING, queue="other")) == 1


@pytest.mark.parametrize(
    ("cron", "expected"),
    [("0 2,14 * * *", (1, 0, 0)), ("15 2 * * *", (1, 0, 0)), ("0 3 * * *", (0, 1, 0)), ("0 1 * * *", (0, 1, 0))],
)
def test_edited_schedule_runs_or_counts_a_tick_missed_during_downtime(store, clock, cron, expected):
    master(store, cron="0 2 * * *")
    clock.advance(2 * HOUR_MS + 30 * 60_000)
    for _ in range(2):
        master(store, cron=cron)
        assert counts(store) == expected


@pytest.mark.parametrize("paused", [False, True])
def test_edited_schedule_without_missed_ticks_starts_at_its_next_tick(store, clock, paused):
    master(store, cron="0 1 * * *" if paused else "0 3 * * *")
    if paused:
        pause_schedule(store, "s")
    clock.advance(2 * HOUR_MS + 30 * 60_000)
    master(store, cron="0 2,3 * * *")
    assert counts(store) == (0, 0, 0)


@pytest.mark.parametrize(
    ("other", "difference"),
    [
        ({"every": 2}, "timing (every 1s here, every 2s there)"),
        ({"every": 1, "args": ["secret"]}, "arguments"),
        ({"every": 1, "overlap": False}, "overlap"),
        ({"every": 1, "spread": 0.001}, "spread"),
    ],
)
def test_conflicting_definitions_are_logged_once_per_master(store, clock, conflicts, other, difference):
    masters = [master(store, every=1), master(store, **other)]
    for _ in range(6):
        tick(clock, *masters)
    assert 1 <= len(conflicts()) <= 2
    assert f"different settings: {difference}." in conflicts()[0]
    assert "secret" not in str(conflicts())


@pytest.mark.parametrize("is_changed", [True, False])
def test_stopping_master_gives_up_only_a_schedule_that_another_has_changed(store, clock, is_changed):
    old = master(store, every=60)
    new = master(store, every=90 if is_changed else 60)
    old.scheduler.begin_stop()
    for _ in range(18):
        tick(clock, old, new, ms=10_000)
    runs = 2 if is_changed else 3
    assert counts(store) == (runs, 0, 0)
    tick(clock, old, ms=60_000)
    assert counts(store)[0] == runs + (not is_changed)


def test_identical_or_successive_definitions_log_no_conflict(store, clock, conflicts):
    master(store, queue="other", every=5, args=[1])
    master(store, every=2, args=[2])
    masters = [master(store, every=1) for _ in range(2)]
    for action in (pause_schedule, resume_schedule, run_schedule) * 2:
        action(store, "s", Q)
        tick(clock, *masters, ms=REFRESH_MS)
    assert conflicts() == []


def test_schedule_name_on_two_queues_runs_on_both_with_a_warning(store, clock, conflicts):
    masters = [master(store, queue=queue, every=30) for queue in (Q, "other")]
    for _ in range(INACTIVE_MS // 30_000 + 2):
        tick(clock, *masters, ms=30_000)
    assert summary(store) == [(Q, "active", 5), ("other", "active", 5)]
    [warning] = conflicts()
    assert f"on queue {Q}, so each tick runs on both" in warning


def test_spread_delays_every_run_by_one_offset_on_which_masters_agree(store, clock):
    start_ms = store.now_ms()
    masters = [master(store, cron="@daily", spread=6 * 3600, max_lateness=60)]
    [info] = list_schedules(store)
    assert 0 < info.offset_ms < 6 * HOUR_MS
    assert info.next_ms == start_ms + DAY_MS + info.offset_ms
    for day in (1, 2):
        clock.advance(start_ms + day * DAY_MS + info.offset_ms - 1 - store.now_ms())
        masters.append(master(store, cron="@daily", spread=6 * 3600, max_lateness=60))
        pause_schedule(store, "s")
        resume_schedule(store, "s")
        tick(clock, *masters, ms=0)
        assert counts(store) == (day - 1, 0, 0)
        tick(clock, *reversed(masters), ms=1)
        assert counts(store) == (day, 0, 0)
    assert listed(store, State.PENDING) == [f"s@{start_ms + day * DAY_MS}" for day in (1, 2)]


def test_spread_differs_between_schedules_and_between_installations(store, clock):
    master(store, [f"s{n}" for n in range(40)], cron="@daily", spread=4 * 3600)
    first = [one.offset_ms for one in list_schedules(store)]
    assert {offset_ms // HOUR_MS for offset_ms in first} == {0, 1, 2, 3}
    store.schedule(Q, [ScheduleChange(name, data, b"") for name, data in store.schedules(Q).items()])
    clock.advance(1)
    master(store, ["s0"], cron="@daily", spread=4 * 3600)
    assert list_schedules(store)[0].offset_ms != first[0]
