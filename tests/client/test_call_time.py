"""Delays, deadlines and the order of debounced calls count from the call, however it reaches the store."""

import asyncio
import json
import os
import signal
import threading
import time
from contextlib import ExitStack, contextmanager

import pytest

from batchq import App
from batchq.core.formats.states import State
from batchq.core.storage.store import RetentionPeriods
from batchq.core.util.clock import SYSTEM, ManualClock
from batchq.spool import SpoolStore, drop, inbox
from batchq.spool.drain import DatabaseDrain
from batchq.stores.fallback.forward import RedisDrain
from batchq.stores.redis.store import RedisStore
from tests.support.rig import freeze
from tests.support.timeouts import set_timeout
from tests.support.waiting import DEADLINE_S

HOUR_MS = 3_600_000
#: A call takes this long to fail, by the producer's clock. Times that count from the failure are off by as much.
STALL_MS = 600_000
SKEWS = pytest.mark.parametrize("skew_ms", [0, 7_200_000.4, -7_200_000.4])


@pytest.fixture
def move_clock(monkeypatch):
    """Return a function that shifts this process's wall clock, but not the server's, by some milliseconds."""
    real, offsets_ns = time.time_ns, []
    monkeypatch.setattr(time, "time_ns", lambda: real() + sum(offsets_ns))
    return lambda ms: offsets_ns.append(int(ms * 1e6))


@pytest.fixture
def app_on(spool, prefix):
    with ExitStack() as stack:
        defaults = {"spool": spool, "prefix": prefix, "fallback_ephemeral": True}
        yield lambda server, **settings: stack.enter_context(App(server.url, **defaults | settings))


@contextmanager
def stalled(server, app):
    set_timeout(app, 0.2)
    freeze(server.pid)
    try:
        yield
    finally:
        os.kill(server.pid, signal.SIGCONT)
        set_timeout(app, 30)


def forward(server, prefix, spool, clocks_of=None):
    store = RedisStore(server.url, prefix=prefix)
    if clocks_of is not None:
        store._clocks = clocks_of._clocks
    drain = RedisDrain(store, spool, RetentionPeriods())
    while drain.waiting():
        drain.run()
    return store


def delayed(store):
    return store.jobs("default", State.DELAYED, limit=2000).jobs


def call_directly(handler, calls):
    return [handler.enqueue(*args).spooled for args in calls]


def call_in_bulk(handler, calls):
    return [handler.enqueue_many([args]).spooled == 1 for args in calls]


def call_from_tasks(handler, calls):
    async def main():
        return [ref.spooled for ref in await asyncio.gather(*(handler.aenqueue(*args) for args in calls))]

    return asyncio.run(main())


@pytest.mark.slow_variants("directly-False-0|bulk-False-7|bulk-False--|tasks-True-0|tasks-True-7|directly-False--")
@SKEWS
@pytest.mark.parametrize(("call", "ordered"), [(call_directly, False), (call_in_bulk, False), (call_from_tasks, True)])
def test_debounced_job_has_the_last_arguments_after_a_stall(
    serve, app_on, prefix, spool, move_clock, skew_ms, call, ordered
):
    """The first stalled call stays in the socket, and reaches Redis after the later ones were made."""
    move_clock(skew_ms)
    server = serve()
    app = app_on(server, ordered=ordered)
    reindex = app.job(name="reindex", unique=lambda revision: "doc", debounce=3600)(lambda revision: None)
    reindex.enqueue(1)
    with stalled(server, app):
        assert all(call(reindex, [(revision,) for revision in range(2, 7)]))
    # Tasks call within one millisecond, which is less than two measurements of a clock's offset may differ by.
    store = forward(server, prefix, spool, app.store if call is call_from_tasks else None)
    assert [job.args for job in delayed(store)] == [[6]]


@pytest.mark.slow_variants("directly-False")
@pytest.mark.parametrize(
    ("call", "ordered"),
    [(call_directly, False), (call_directly, True), (call_in_bulk, False), (call_from_tasks, False)],
)
def test_delay_and_deadline_include_the_wait_for_redis(
    serve, app_on, prefix, spool, move_clock, monkeypatch, call, ordered
):
    move_clock(-2 * HOUR_MS)
    server = serve()
    app = app_on(server, ordered=ordered)
    send = app.job(name="send")(lambda: None).options(delay=3600, expires=7200)
    app.enqueue("warm-up")
    server.kill()
    set_timeout(app, 0.05)
    spool_jobs = app.producer._fallback.spool
    monkeypatch.setattr(app.producer._fallback, "spool", lambda *args: (move_clock(STALL_MS), spool_jobs(*args)))
    assert call(send, [()]) == [True]
    server.start()
    store = forward(server, prefix, spool)
    [job] = delayed(store)
    called_ms = store.now_ms() - STALL_MS
    assert called_ms - STALL_MS / 2 < job.since_ms - HOUR_MS <= called_ms + STALL_MS / 2
    assert job.deadline_ms - job.since_ms == pytest.approx(HOUR_MS, abs=STALL_MS / 2)


def test_delay_includes_the_wait_behind_another_async_call(redis_server, app_on, redis_store, move_clock, monkeypatch):
    app = app_on(redis_server)
    send = app.job(name="send")(lambda: None)
    enqueue, is_stalled, may_continue = app.store.enqueue, threading.Event(), threading.Event()

    def stall(*args, **kwargs):
        is_stalled.set()
        may_continue.wait(DEADLINE_S)
        return enqueue(*args, **kwargs)

    async def main():
        first = asyncio.create_task(send.aenqueue())
        await asyncio.to_thread(is_stalled.wait, 60)
        second = asyncio.create_task(send.options(delay=3600).aenqueue())
        await asyncio.sleep(0)
        move_clock(STALL_MS)
        may_continue.set()
        await asyncio.gather(first, second)

    monkeypatch.setattr(app.store, "enqueue", stall)
    asyncio.run(main())
    [job] = delayed(redis_store)
    assert job.since_ms - redis_store.now_ms() == pytest.approx(HOUR_MS - STALL_MS, abs=STALL_MS / 2)


@SKEWS
def test_debounced_calls_in_the_same_millisecond_keep_their_order(
    redis_server, app_on, prefix, spool, move_clock, skew_ms
):
    move_clock(skew_ms)
    call = app_on(redis_server).call("reindex")
    clock = ManualClock(SYSTEM.now_us() // 1000 - 1000)
    for key in range(20):
        for revision in (1, 2):
            job = call.options(unique=f"doc-{key}", debounce=3600)._new_job((revision,), {}, None)
            drop(spool, [("default", job)], clock=clock)
            clock.jump(0.001)
    assert [job.args for job in delayed(forward(redis_server, prefix, spool))] == [[2]] * 20


@pytest.fixture(params=["redis", "spool"])
def store_and_drain(request, redis_store, spool):
    if request.param == "redis":
        drop(spool, [])
        yield redis_store, RedisDrain(redis_store, spool, RetentionPeriods())
    else:
        local = SpoolStore(spool)
        yield local, DatabaseDrain(local, spool, RetentionPeriods())
        local.close()


@pytest.mark.parametrize("has_since", [False, True])
def test_times_in_an_external_inbox_file_count_from_its_arrival(store_and_drain, spool, move_clock, has_since):
    store, drain = store_and_drain
    line = {"job": "send", "delay": 3600, "expires": 7200}
    if has_since:
        line["since"] = SYSTEM.now_us() // 1000 - STALL_MS
    file = spool / "inbox/new/job.json"
    file.write_text(json.dumps(line))
    # As after `cp -p`: the time of the last edit is not the time of the call.
    os.utime(file, (0, 0))
    if not has_since:
        move_clock(STALL_MS)
    assert drain.run().jobs == 1
    [job] = delayed(store)
    called_ms = store.now_ms() - STALL_MS
    assert job.since_ms == pytest.approx(called_ms + HOUR_MS, abs=STALL_MS / 2)
    assert job.deadline_ms == pytest.approx(called_ms + 2 * HOUR_MS, abs=STALL_MS / 2)


def test_older_file_does_not_replace_a_newer_debounced_call(redis_server, app_on, prefix, spool):
    drop(spool, [])
    line = {"job": "reindex", "args": [1], "unique": "doc", "debounce": 3600}
    (spool / "inbox/new/job.json").write_text(json.dumps(line))
    time.sleep(0.05)  # File times are coarse.
    app_on(redis_server, fallback=None).enqueue("reindex", [2], unique="doc", debounce=3600)
    assert [job.args for job in delayed(forward(redis_server, prefix, spool))] == [[2]]
    assert inbox.census(spool) == inbox.Census(0, 0, 0)
