"""Stored schedules: their records and indexes, and saves, moves and deletions that fail or overtake each other."""

import select
from contextlib import closing, suppress
from functools import partial
from itertools import count

import pytest

from batchq import App, ConfigError, ResultCode, ScheduleError, StoreFull, StoreUnavailable
from batchq.core.formats.schedule import DELETE_MS, DIRECTORY, MISSING, ScheduleChange
from batchq.features.metrics import store_metrics
from batchq.features.schedules import queries, stored
from batchq.features.schedules.scheduler import delete_abandoned, offer_due_tick
from batchq.features.schedules.tasks import StoredSchedules
from batchq.master.tasks.base import Access
from tests.support.operations import DAY_MS, Q, a_job
from tests.support.schedules import BURY, end, master, run_all_stored
from tests.support.waiting import DEADLINE_S

OTHER = "other"


def save(store, name="s", queue=Q, **options):
    app = App("memory:")
    app.schedule(app.call("send").options(queue=queue), name=name, **({"every": 60} | options))
    stored.save(store, app.registry.schedules[name], partial(offer_due_tick, store))


def info(store, name="s"):
    return next(iter(queries.get_schedules(store, name)), None)


def enqueued(store):
    return sum(store.stats(queue).totals["enqueued"] for queue in (Q, OTHER))


def holders(store, name):
    return [queue for queue in (Q, OTHER) if not store.stored_schedules(queue, [name])[0].startswith(MISSING)]


def overwrite(store, queue, name, data, due_ms=0):
    [old] = store.stored_schedules(queue, [name])
    assert store.schedule(queue, [ScheduleChange(name, old, data, is_stored=True, due_ms=due_ms)])[0].code == "ok"


class Interrupted:
    """A store that calls a function before its nth write, and keeps all writes."""

    def __init__(self, store, number=-1, action=None):
        self._store, self._number, self._action, self.writes = store, number, action, []

    def __getattr__(self, name):
        return getattr(self._store, name)

    def schedule(self, *call):
        self.writes.append(call)
        if len(self.writes) - 1 == self._number:
            self._action()
        return self._store.schedule(*call)


def fail():
    raise StoreUnavailable("no reply")


def test_records_are_indexed_by_name_and_due_time_apart_from_declared_ones(store):
    for name, due_ms in {"b": 5, "é": 3, "a": None, "c": 9}.items():
        overwrite(store, Q, name, b"1", due_ms)
    assert store.schedule_names(Q, "", 9) == ["a", "b", "c", "é"]
    assert store.schedule_names(Q, "b", 2) == ["b", "c"]
    assert store.next_schedules(Q, 2) == [("é", 3), ("b", 5)]
    tick = ScheduleChange("é", b"1", b"2", a_job("a"), is_stored=True, due_ms=10)
    assert [store.schedule(Q, [tick]) for _ in range(2)] == [[(ResultCode.OK, b"2")], [(ResultCode.STALE, b"2")]]
    [missing] = store.stored_schedules(Q, ["new"])
    store.schedule(Q, [stored.removal("b", b"1")])
    assert store.schedule(Q, [ScheduleChange("new", missing, b"1", is_stored=True)])[0].code is ResultCode.STALE
    assert store.next_schedules(Q, 9) == [("c", 9), ("é", 10)]
    assert store.schedule_names(Q, "", 9) == ["a", "c", "é"]
    assert (store.schedules(Q), store.scheduled_queues(), store.scheduled_queues(stored=True)) == ({}, [], [Q])


def test_a_move_keeps_the_state_and_a_deletion_leaves_nothing(store, clock):
    save(store)
    clock.advance(60_000)
    run_all_stored(store)
    end(store, BURY)
    queries.pause_schedule(store, "s")
    save(store, queue=OTHER, args=[1])
    clock.advance(DELETE_MS + 1)
    delete_abandoned(store, OTHER)
    one = info(store)
    assert (one.queue, one.runs, one.state, one.outcomes[0].outcome) == (OTHER, 1, "paused", "dead")
    assert DIRECTORY not in store.queues()
    assert store.schedules(Q, outcomes=True) == {}
    assert [stored.delete(store, "s") for _ in range(2)] == [True, False]
    assert not any(store.schedule_names(one, "", 1) or store.next_schedules(one, 1) for one in (Q, OTHER, DIRECTORY))


@pytest.mark.parametrize(
    "edit", [{}, {"args": [1]}, {"every": 7200}, {"queue": OTHER}, {"queue": OTHER, "every": 7200}]
)
@pytest.mark.parametrize("is_enqueued", [False, True])
def test_an_edit_neither_repeats_nor_skips_a_due_tick(store, clock, edit, is_enqueued):
    save(store)
    clock.advance(60_000)
    if is_enqueued:
        run_all_stored(store)
    save(store, **edit)
    run_all_stored(store)
    assert (enqueued(store), info(store).runs, info(store).missed) == (1, 1, 0)


def test_a_new_timing_keeps_a_run_that_spread_is_delaying(store, clock):
    save(store, every=86_400, spread=86_400, max_lateness=1)
    first = info(store)
    tick_ms = first.next_ms - first.offset_ms
    clock.advance(tick_ms + first.offset_ms // 2 - store.now_ms())
    save(store, every=2 * 86_400)
    run_all_stored(store)
    assert (enqueued(store), info(store).last_ms, info(store).missed) == (1, tick_ms, 0)


CHANGES = {
    "save": lambda store, name, every: save(store, name, every=every),
    "move": lambda store, name, every: save(store, name, OTHER, every=every),
    "delete": lambda store, name, every: stored.delete(store, name),
}
OUTCOMES = {"save": Q, "move": OTHER, "delete": None}


def state(store, name):
    one = info(store, name)
    assert holders(store, name) == ([] if one is None else [one.queue])
    return one and (one.queue, one.every_ms // 1000)


def result(change, every):
    return OUTCOMES[change] and (OUTCOMES[change], every)


@pytest.mark.parametrize("exists", [False, True])
@pytest.mark.parametrize("first", CHANGES)
def test_a_failed_or_duplicated_write_cannot_undo_a_later_change(store, first, exists):
    for second in CHANGES:
        for number in count():
            name, route = f"{second}{number}", Interrupted(store, number, fail)
            if exists:
                save(store, name)
            with suppress(StoreUnavailable):
                CHANGES[first](route, name, 120)
            CHANGES[second](store, name, 60)
            for call in route.writes * 2:
                store.schedule(*call)
                assert state(store, name) == result(second, 60)
            if len(route.writes) <= number:
                break


@pytest.mark.parametrize("exists", [False, True])
@pytest.mark.parametrize("first", CHANGES)
def test_overlapping_changes_take_effect_one_after_the_other(store, first, exists):
    for second in CHANGES:
        for number in count():
            name = f"{second}{number}"
            if exists:
                save(store, name)
            route = Interrupted(store, number, partial(CHANGES[second], store, name, 180))
            CHANGES[first](route, name, 120)
            if len(route.writes) <= number:
                break
            assert state(store, name) in (result(first, 120), result(second, 180))


@pytest.mark.parametrize("number", range(1, 5))
def test_a_master_finishes_the_move_of_a_caller_that_died(store, clock, number):
    save(store)
    with pytest.raises(StoreUnavailable):
        save(Interrupted(store, number, fail), queue=OTHER)
    assert info(store) is not None
    clock.advance(60_000)
    # The second pass finds the new queue.
    run_all_stored(store)
    run_all_stored(store)
    assert (state(store, "s"), enqueued(store), store.next_schedules(DIRECTORY, 1)) == ((OTHER, 60), 1, [])


def test_overlap_lateness_and_pause_apply(store, clock):
    save(store, overlap=False, max_lateness=10)
    for ms in (60_000, 60_000, 90_000):
        clock.advance(ms)
        run_all_stored(store)
    assert (info(store).runs, info(store).overlapped, info(store).missed) == (1, 1, 1)
    with pytest.raises(ScheduleError, match="overlap"):
        queries.run_schedule(store, "s")
    queries.pause_schedule(store, "s")
    assert store.next_schedules(Q, 1) == []
    clock.advance(600_000)
    queries.resume_schedule(store, "s")
    assert store.next_schedules(Q, 1) == [("s", store.now_ms() + 30_000)]


@pytest.mark.parametrize(
    "damage",
    [
        lambda data: b"not json",
        lambda data: data.replace(b'"UTC"', b'"Mars/Base"'),
        lambda data: data.replace(b'"row":"{', b'"row":"'),
    ],
)
def test_a_damaged_record_fails_alone_and_a_save_repairs_it(store, clock, damage):
    for name in "abc":
        save(store, name, every=None, cron="* * * * *")
    overwrite(store, Q, "a", damage(store.stored_schedules(Q, ["a"])[0]))
    overwrite(store, DIRECTORY, "b", b"[]")
    clock.advance(60_000)
    run_all_stored(store)
    found = [(one.name, one.runs, one.failing, bool(one.error)) for one in queries.list_stored(store)]
    assert found == [("a", 0, True, True), ("b", 1, False, False), ("c", 1, False, False)]
    save(store, "a")
    assert not info(store, "a").failing


def test_a_record_whose_directory_entry_is_lost_can_be_deleted(store):
    save(store)
    store.schedule(DIRECTORY, [stored.removal("s", store.stored_schedules(DIRECTORY, ["s"])[0])])
    assert stored.delete(store, "s")
    assert holders(store, "s") == []


def test_a_name_that_another_app_declares_is_refused(store):
    master(store, every=60)
    with pytest.raises(ConfigError, match="declared"):
        save(store, queue=OTHER)


def test_a_full_store_refuses_new_schedules_but_pauses_and_deletes(store, backend):
    save(store)
    backend.set_full(True)
    try:
        with pytest.raises(StoreFull):
            save(store, "new")
        queries.pause_schedule(store, "s")
        assert stored.delete(store, "s")
    finally:
        backend.set_full(False)
    assert list(queries.list_stored(store)) == []


def test_a_transfer_keeps_the_state_and_leaves_names_that_are_taken(store, clock):
    with App("memory:") as app:
        for name in ("s", "taken"):
            save(app.store, name, every=120)
        queries.pause_schedule(app.store, "s")
        save(store, "taken")
        with pytest.raises(StoreUnavailable):
            stored.transfer(Interrupted(app.store, 0, fail), store)
        assert stored.transfer(app.store, store) == (1, 1)
        assert [one.name for one in app.schedules()] == ["taken"]
    assert (info(store).paused, info(store, "taken").every_ms) == (True, 60_000)


def test_a_master_is_notified_of_a_new_first_schedule(store):
    with closing(store.timer_waiter([Q])) as waiter:
        waiter.arm()
        save(store)
        assert select.select([waiter], [], [], DEADLINE_S)[0]
        assert list(waiter.take()) == [Q]


@pytest.mark.parametrize("is_new_master", [False, True])
def test_schedules_restart_after_the_clock_has_jumped_ahead_and_back(store, clock, monkeypatch, is_new_master):
    monkeypatch.setattr("batchq.features.schedules.scheduler.PER_CALL", 2)
    monkeypatch.setattr("batchq.features.schedules.tasks.STORED_CHECK_S", 0)
    task = StoredSchedules(Access(store, [Q], lambda: 0))

    def run_after(ms):
        clock.advance(ms)
        list(task.slices())
        task.restarts.run(seconds=60)
        run_all_stored(store)
        return enqueued(store)

    for name in "abc":
        save(store, name)
    assert run_after(365 * DAY_MS) == 3
    save(store, "saved meanwhile")
    if is_new_master:
        task = StoredSchedules(Access(store, [Q], lambda: 0))
    assert [run_after(ms) for ms in (-365 * DAY_MS, 60_000, 60_000)] == [3, 7, 11]


def test_a_due_schedule_counts_as_backlog(store, clock):
    save(store)
    assert f'batchq_queue_backlog{{queue="{Q}"}} 0.0' in store_metrics(store, [Q])
    clock.advance(60_000)
    assert f'batchq_queue_backlog{{queue="{Q}"}} 1.0' in store_metrics(store, [Q])
