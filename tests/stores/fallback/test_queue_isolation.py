"""The fallback spool keeps order and back-pressure for each queue, so that one queue does not affect another."""

import json
import shutil
from contextlib import suppress
from functools import partial
from itertools import count

import pytest

from batchq import App, QueueFull, StoreUnavailable
from batchq.core.storage.store import RetentionPeriods
from batchq.core.util.clock import ManualClock
from batchq.spool import SpoolStore, drop
from batchq.spool.inbox import Inbox, census
from batchq.spool.inbox_format import address_of
from batchq.stores.fallback import producer
from batchq.stores.fallback.forward import RedisDrain
from tests.stores.fallback.backlog import fill
from tests.stores.redis.keys import pending
from tests.support.spools import a_job


@pytest.fixture
def app(redis_server, spool, prefix):
    with App(redis_server.url, spool=spool, prefix=prefix, fallback_ephemeral=True) as app:
        yield app


@pytest.fixture
def step(app):
    return app.call("step").options(sequence="s")


@pytest.mark.parametrize("tagged", [True, False])
@pytest.mark.parametrize("reason", ["full", "damaged"])
def test_sequence_does_not_wait_for_another_queue(redis_server, prefix, app, store, spool, step, reason, tagged):
    app.configure(max_pending="reports:1")
    store.enqueue("reports", [a_job()])
    if reason == "damaged":
        redis_server.client.set(f"{prefix}:{{reports}}:version", 99)
    fill(spool, [("reports", a_job()), ("default", a_job("earlier"))], tagged=tagged)
    ref = step.enqueue()
    assert not ref.spooled
    assert pending(redis_server, "default", prefix) == ["earlier", ref.id]
    assert step.enqueue_many([(), ()]).spooled == 0
    with app.batch():
        step.enqueue()
    assert census(spool).files == 1
    redis_server.client.delete(f"{prefix}:{{reports}}:version")


def test_job_in_a_batch_gives_up_behind_a_damaged_queue(redis_server, prefix, app, spool, step, monkeypatch):
    """Listing its files again and again is not progress."""
    monkeypatch.setattr(producer, "_FORWARD_ENTRIES", 5)
    monkeypatch.setattr(producer, "_FORWARD_PAUSE_S", 0)
    monkeypatch.setattr(producer, "monotonic", partial(next, count()))
    fill(spool, [("default", a_job()) for _ in range(20)])
    redis_server.client.set(key := f"{prefix}:{{default}}:version", 99)
    _ = app.store
    with pytest.raises(StoreUnavailable, match="must not overtake"):
        app.producer.write("default", [step._new_job((), {}, None)], may_spool=False)
    redis_server.client.delete(key)


def test_listed_file_without_an_address_is_left_to_a_new_database(store, spool):
    fill(spool, [("mail", a_job()) for _ in range(2)])
    fill(spool, [("mail", a_job())], to=address_of(store.destination))
    drain = RedisDrain(store, spool, RetentionPeriods())
    assert drain.run(1).files == 1
    SpoolStore(spool).close()
    assert drain.run().files == 1
    assert census(spool).files == 1


def accepted(call, attempts):
    total = 0
    for _ in range(attempts):
        with suppress(QueueFull):
            call.enqueue()
            total += 1
    return total


@pytest.mark.parametrize(("stored", "room"), [(5, 0), (2, 3)])
def test_max_pending_applies_to_calls_behind_spooled_jobs(app, spool, step, stored, room):
    app.configure(max_pending=5)
    assert accepted(step, stored) == stored
    drop(spool, [("default", a_job())])
    with Inbox(spool).locked():
        assert accepted(step, 20) == room
        assert step.options(when_full="spool").enqueue().spooled
        assert step.options(delay=60).enqueue().spooled
        with app.batch(), pytest.raises(QueueFull):
            step.enqueue()
    assert census(spool).files == 3 + room


def test_max_pending_does_not_apply_during_an_outage(app, spool, step, monkeypatch):
    def unavailable(queue):
        raise StoreUnavailable("down")

    app.configure(max_pending=1)
    drop(spool, [("default", a_job())])
    monkeypatch.setattr(app.store, "stats", unavailable)
    with Inbox(spool).locked():
        assert accepted(step, 5) == 5


def test_call_sees_a_new_file_among_many_of_another_queue(app, store, spool, step):
    fill(spool, [("other", a_job()) for _ in range(300)])
    with Inbox(spool).locked():
        for _ in range(3):
            assert not step.enqueue().spooled
            [name] = drop(spool, [("default", a_job())], to=address_of(store.destination))
            assert app.producer._fallback.must_wait("default", [step._new_job((), {}, None)])
            (spool / "inbox/new" / name).unlink()


@pytest.mark.parametrize("others", [0, 300])
def test_call_sees_the_file_of_another_program(store, spool, others):
    fill(spool, [("other", a_job()) for _ in range(others)])
    drain = RedisDrain(store, spool, RetentionPeriods())
    assert not drain.has_files_for("default")
    (spool / "inbox/new/job.json").write_text(json.dumps({"job": "step"}))
    assert any(drain.has_files_for("default") for _ in range(1 + others // 50))


def test_deleted_inbox_log_lets_no_file_overtake(redis_server, prefix, store, spool, monkeypatch):
    monkeypatch.setattr("batchq.spool.disk.folder._MANY", 10)
    fill(spool, [("mail", a_job()) for _ in range(20)], to=address_of("elsewhere"))
    clock = ManualClock()
    drain = RedisDrain(store, spool, RetentionPeriods(), clock=clock)
    drop(spool, [("mail", a_job("a"))])
    assert drain.run().files == 1
    drop(spool, [("mail", a_job("b"))])
    shutil.move(spool / "inbox/recent", spool.parent / "deleted")
    drop(spool, [("mail", a_job("c"))])
    drain.run()
    clock.advance(1000)
    drain.run()
    assert pending(redis_server, "mail", prefix) == ["a", "b", "c"]


@pytest.mark.gate
def test_two_forwarders_keep_the_order_of_a_queue_that_fills(redis_server, prefix, store, spool):
    calls = [("mail", a_job()) for _ in range(60)]
    for number, call in enumerate(calls):
        fill(spool, [call, ("other", a_job())], tagged=number % 3 > 0)
    limits, clock = {"mail": 0}, ManualClock()
    drains = [
        RedisDrain(store, spool, RetentionPeriods(), max_pending=lambda queue: limits.get(queue, 0), clock=clock)
        for _ in range(2)
    ]
    for turn in range(100):
        limits["mail"] = 1 + turn
        drains[turn % 3 % 2].run(5)
    assert pending(redis_server, "mail", prefix) == [job.id for _, job in calls]
    assert census(spool).files == 0
