"""One producer's sequence keeps its order through the fallback spool, without the `ordered` setting."""

import asyncio
import os
from contextlib import suppress

import pytest

from batchq import App, StoreUnavailable
from batchq.core.storage.store import RetentionPeriods
from batchq.core.util.clock import ManualClock
from batchq.errors import StoreFull
from batchq.job import Completed
from batchq.spool.disk import fs
from batchq.spool.inbox import Inbox, drop
from batchq.spool.inbox_format import address_of
from batchq.stores.fallback import producer
from batchq.stores.fallback.forward import RedisDrain
from tests.stores.fallback.backlog import fill
from tests.support.proxy import Proxy
from tests.support.waiting import until


@pytest.fixture
def app(redis_server, spool, prefix):
    with App(redis_server.url, spool=spool, prefix=prefix, fallback_ephemeral=True) as app:
        yield app


@pytest.fixture
def step(app):
    return app.call("step").options(sequence="s")


def spool_steps(spool, step, numbers, **options):
    for number in numbers:
        drop(spool, [("default", step._new_job((number,), {}, None))], **options)


def run_order(store, spool):
    drain, order = RedisDrain(store, spool, RetentionPeriods()), []
    store.register("default", "w1", 60_000)
    while True:
        drain.run()
        if not (claims := store.claim("default", "w1", 10, 0).claims):
            return order
        order += [store.get("default", claim.id).args[0] for claim in claims]
        store.acknowledge("default", "w1", list(map(Completed, claims)))


ENQUEUE_METHODS = {
    "one": lambda step: step.enqueue(2).spooled,
    "bulk": lambda step: step.enqueue_many([(2,)]).spooled,
    "async": lambda step: asyncio.run(step.aenqueue(2)).spooled,
}


@pytest.mark.parametrize("method", ENQUEUE_METHODS)
def test_call_with_a_sequence_waits_behind_spooled_jobs(app, store, spool, step, method):
    spool_steps(spool, step, [0, 1])
    # Another process is forwarding.
    with Inbox(spool).locked():
        assert ENQUEUE_METHODS[method](step)
        assert not app.call("step").options(queue="other", group="g").enqueue().spooled
    assert run_order(store, spool) == [0, 1, 2]


def test_call_does_not_overtake_one_that_found_its_queue_full(app, store, spool, step):
    app.configure(max_pending=1)
    first = step.enqueue("cancelled")
    assert step.options(when_full="spool").enqueue(0).spooled
    app.cancel(first.id)
    step.options(when_full="spool").enqueue(1)
    assert run_order(store, spool) == [0, 1]


def test_job_in_a_batch_empties_the_spool_first_or_is_refused(app, store, spool, step, monkeypatch):
    spool_steps(spool, step, range(40))
    with app.batch():
        with Inbox(spool).locked(), monkeypatch.context() as patch:
            patch.setattr(producer, "_FLUSH_TIMEOUT_S", 0)
            with pytest.raises(StoreUnavailable, match="must not overtake"):
                step.enqueue("refused")
        step.enqueue(40)
    assert run_order(store, spool) == list(range(41))


def test_file_is_not_sent_before_the_previous_one_is_stored(store, spool, step, monkeypatch):
    spool_steps(spool, step, range(3))
    write_each, refusals = store._redis.write_each, [StoreFull("out of memory")]

    def refuse_first_enqueue(commands, *, accepted):
        return [refusals.pop(), *write_each(commands[1:])] if refusals else write_each(commands)

    monkeypatch.setattr(store, "_announcement", lambda queue: None)
    monkeypatch.setattr(store._redis, "write_each", refuse_first_enqueue)
    RedisDrain(store, spool, RetentionPeriods()).run()
    assert run_order(store, spool) == [0, 1, 2]


def test_files_keep_their_order_when_the_clock_goes_back(store, spool, step):
    spool_steps(spool, step, [0])
    spool_steps(spool, step, [1], clock=ManualClock(1_700_000_000_000))
    assert run_order(store, spool) == [0, 1]


def test_next_process_continues_the_order_after_the_clock_goes_back(store, spool, step, monkeypatch):
    for number in range(6):
        monkeypatch.setattr("batchq.spool.inbox_format._last_named_us", 0)
        spool_steps(spool, step, [number], clock=ManualClock(1_700_000_000_000 - 1000 * number))
    assert run_order(store, spool) == list(range(6))


@pytest.mark.gate
def test_sequence_that_an_earlier_release_spooled_is_continued(app, store, spool, step, monkeypatch):
    monkeypatch.setattr("batchq.spool.inbox_backlog.MAX_NAMES", 50)
    monkeypatch.setattr(producer, "_FORWARD_PAUSE_S", 0)
    for number in range(100):
        calls = [("other", step._new_job((), {}, None))] * 2 + [("default", step._new_job((number,), {}, None))]
        fill(spool, calls, to=address_of(store.destination), tagged=False)
    assert step.enqueue(100).spooled
    for number in range(101, 130):
        step.enqueue(number)
    assert run_order(store, spool) == list(range(130))


def test_file_that_a_listing_missed_is_not_overtaken(spool, step, monkeypatch):
    spool_steps(spool, step, range(3))
    inbox = Inbox(spool)
    names = sorted(os.listdir(inbox.layout.new))
    listings = iter([[names[0], names[2]], names])
    monkeypatch.setattr(fs, "scan", lambda path: next(listings) if path == inbox.layout.new else [])
    assert [name.partition("-")[2] for name in inbox.take(9, bool)] == names[:1]


def test_recovery_event_counts_every_spooled_job_of_a_sequence(redis_server, spool, prefix, caplog):
    with (
        Proxy(redis_server.port) as proxy,
        App(proxy.url, spool=spool, prefix=prefix, fallback_ephemeral=True, enqueue_timeout=0.2) as app,
    ):
        proxy.refusing = True
        proxy.cut_all()
        assert all(app.enqueue("step", [n], sequence="s").spooled for n in range(5))
        proxy.refusing = False

        def is_back():
            with suppress(StoreUnavailable):
                app.store.ping()
                return True

        until(is_back, "Redis answers")
    assert " spooled=5 " in next(message for message in caplog.messages if message.startswith("store_back"))
