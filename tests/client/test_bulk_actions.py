"""A bulk action changes the jobs that matched when it began, and its cost per job does not depend on their number."""

from collections import Counter
from contextlib import contextmanager

import pytest

from batchq import App
from batchq.client import changes
from batchq.client.scan import Scan
from batchq.core.formats.record import pack_row, with_policy
from batchq.core.formats.states import ResultCode, State
from batchq.core.reporting.selection import Selection
from batchq.core.storage.store import MAX_JOBS
from batchq.job import Buried, Completed, NewJob
from batchq.spool.engine.store import SqlStore
from batchq.stores import maintenance
from tests.support.operations import Q, acknowledge_one, an_error, listed, register_worker, retried, take
from tests.support.servers import flavours

UNFINISHED = [State.PENDING, State.DELAYED, State.ACTIVE]


def job(job_id, handler="send", delay_ms=0, **policy):
    row = pack_row(handler, expires="deadline" in policy)
    return NewJob(job_id, with_policy(row, policy) if policy else row, delay_ms=delay_ms)


def add_dead(store, clock, policies):
    deadline = store.now_ms() + 1
    jobs = [job(job_id, deadline=deadline, **policy) for job_id, policy in policies.items()]
    store.enqueue(Q, jobs)
    clock.advance(1)
    for at in range(0, len(jobs), 400):
        assert set(store.expire(Q, list(policies)[at : at + 400])) == {ResultCode.OK}


@pytest.mark.parametrize("action", ["purge", "cancel"])
def test_action_on_pending_jobs_leaves_the_jobs_that_it_unblocks(store, action):
    store.enqueue(Q, [job(f"{name}{n}", sequence=name) for name in "ab" for n in range(3)])
    assert changes.changed(changes.apply(action, Scan(store, [Q], [State.PENDING]))) == 2
    assert (listed(store, State.PENDING), listed(store, State.DELAYED)) == (["a1", "b1"], ["a2", "b2"])


@pytest.mark.parametrize("selection", [Selection(), Selection(search="old")])
@pytest.mark.parametrize("step", range(4))
def test_cancel_follows_jobs_that_change_state_and_leaves_new_ones(store, clock, monkeypatch, selection, step):
    register_worker(store)
    store.enqueue(Q, [job("old-retried"), job("old-claimed"), job("old-due", delay_ms=5)])
    [running] = take(store)
    monitor_class, calls = type(store.monitor()), Counter()
    ids = monitor_class.ids

    def work_after_listing(self, queue, state):
        found = ids(self, queue, state)
        calls["ids"] += 1
        if calls["ids"] == (1, 2, 3, 6)[step]:
            clock.advance(5)
            acknowledge_one(store, retried(running))
            take(store)
            store.enqueue(Q, [job("new", "old")])
        return found

    monkeypatch.setattr(monitor_class, "ids", work_after_listing)
    codes = changes.apply("cancel", Scan(store, [Q], UNFINISHED, selection))
    assert codes == {ResultCode.CANCELLED: 2, ResultCode.MARKED: 1}
    assert listed(store, State.PENDING) + listed(store, State.DELAYED) == ["new"]


def test_cancelling_every_job_leaves_the_batch_callback_that_this_enqueues():
    app = App()
    report = app.job(name="report")(lambda summary: None)
    send = app.job(name="send")(lambda: None)
    with app.testing():
        with app.batch(on_complete=report):
            send.enqueue_in(60)
        assert changes.changed(changes.apply("cancel", Scan(app.store, ["default"], UNFINISHED))) == 1
        assert [one.job for one in app.jobs()] == ["report"]


def test_requeue_skips_a_selected_job_that_has_completed_since(store):
    register_worker(store)
    store.enqueue(Q, [job("a")])
    acknowledge_one(store, Buried(*take(store), "buried", an_error()))
    targets = changes.select(scan := Scan(store, [Q], [State.DEAD]))
    store.requeue(Q, ["a"])
    acknowledge_one(store, Completed(*take(store), b"1", 60_000))
    assert changes.apply_to_targets("requeue", scan, targets) == {ResultCode.REFUSED: 1}
    assert listed(store, State.COMPLETED) == ["a"]


@pytest.mark.parametrize(("keep_ms", "limit", "left"), [(0, 100, 0), (60_000, 4, 3)])
def test_retention_deletes_the_dead_jobs_between_halted_ones(store, clock, monkeypatch, keep_ms, limit, left):
    monkeypatch.setattr(maintenance, "DELETE_LIMIT", 3)
    ids = [f"a{n:02}" for n in range(20)]
    add_dead(store, clock, {one: {"sequence": one, "halt": True} if one in ids[::3] else {} for one in ids})
    clock.advance(1)
    monkeypatch.setattr(store, "estimate_now_ms", lambda queue: store.now_ms())
    list(maintenance.delete_old(store, Q, dead_keep_ms=keep_ms, dead_limit=limit))
    others = [one for one in ids if one not in ids[::3]]
    assert listed(store, State.DEAD) == sorted(ids[::3] + others[len(others) - left :])


@contextmanager
def counting_work(backend, store):
    """Count SQLite's instructions, or Redis's round trips, commands (also those of scripts) and bytes sent."""
    work = Counter()
    if isinstance(store, SqlStore):
        with store._database.read() as db:
            db.set_progress_handler(lambda: work.update(instructions=10), 10)
        yield work
        db.set_progress_handler(None, 0)
        return
    fields = "total_reads_processed", "total_commands_processed", "total_net_output_bytes"
    client = backend._servers.get(backend.kind).client
    before = client.info("stats")
    yield work
    after = client.info("stats")
    work.update({name: after[name] - before[name] for name in fields})


def cancel_behind_a_backlog(store, clock, size):
    store.enqueue(Q, [job(f"other{n}", "other") for n in range(size)])
    store.enqueue(Q, [job(f"a{n}", "send" if n % 2 else "other") for n in range(2 * size)])
    return lambda: changes.changed(changes.apply("cancel", Scan(store, [Q], UNFINISHED, Selection("send"))))


def purge_sequences(store, clock, size):
    store.enqueue(Q, [job(f"a{n}", sequence=str(n // 2)) for n in range(2 * size)])
    return lambda: changes.changed(changes.apply("purge", Scan(store, [Q], [State.PENDING])))


def run_delayed(store, clock, size):
    store.enqueue(Q, [job(f"a{n}", delay_ms=60_000) for n in range(size)])
    return lambda: changes.changed(changes.apply("run", Scan(store, [Q], [State.DELAYED])))


def requeue_a_sequence(store, clock, size):
    add_dead(store, clock, {f"a{n}": {"sequence": "a"} for n in range(size)})
    return lambda: changes.changed(changes.apply("requeue", Scan(store, [Q], [State.DEAD], Selection(sequence="a"))))


def retention_behind_halted_sequences(store, clock, size):
    add_dead(store, clock, {f"a{n}": {"sequence": str(n), "halt": True} for n in range(size)})
    add_dead(store, clock, {f"b{n}": {} for n in range(size)})
    return lambda: sum(maintenance.delete_old(store, Q, dead_keep_ms=60_000, dead_limit=0))


@pytest.mark.parametrize(
    "prepare",
    [cancel_behind_a_backlog, purge_sequences, run_delayed, requeue_a_sequence, retention_behind_halted_sequences],
)
@pytest.mark.parametrize("backend", ["memory", *flavours()], indirect=True)
@pytest.mark.gate
def test_cost_per_job_is_the_same_for_30_times_as_many(backend, monkeypatch, prepare):
    monkeypatch.setattr(maintenance, "DELETE_LIMIT", 20)
    monkeypatch.setattr("batchq.stores.redis.store.MAX_PENDING_SCAN", 25_000)
    costs = []
    for size in (60, 1800):
        store = backend.open()
        action = prepare(store, backend, size)
        with counting_work(backend, store) as work:
            assert action() == size
        costs.append({name: amount / size for name, amount in work.items()})
    small, large = costs
    assert small
    assert {name: (small[name], cost) for name, cost in large.items() if cost > 1.3 * small[name]} == {}


def test_due_filter_continues_after_a_listed_job_is_postponed(store, clock, monkeypatch):
    register_worker(store)
    store.enqueue(Q, [job(f"a{n:03}", delay_ms=10 + n) for n in range(MAX_JOBS + 5)])
    among = Scan.among

    def postpone_first(*args):
        store.expedite(Q, [f"a{MAX_JOBS - 1:03}"])
        [running] = take(store)
        acknowledge_one(store, retried(running, delay_ms=60_000))
        return among(*args)

    monkeypatch.setattr(Scan, "among", postpone_first)
    scan = Scan(store, [Q], [State.DELAYED], Selection(due_ms=30_000))
    assert changes.changed(changes.apply("cancel", scan)) == MAX_JOBS + 4
