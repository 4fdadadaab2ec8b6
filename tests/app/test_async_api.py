"""Bound calls, references created from an id, and the async forms of blocking calls."""

import asyncio
import threading
from datetime import UTC, datetime, timedelta

import pytest

from batchq import App, ConfigError, ResultCode, ResultGone, State
from batchq.job import Completed


@pytest.fixture
def app():
    with App("memory:") as app:
        yield app


@pytest.fixture
def add(app):
    return app.job(name="add", queue="math", result=True)(lambda a, b=0: a + b)


def complete_all(app):
    app.store.register("math", "w", 10**9)
    claims = app.store.claim("math", "w", 200, 0).claims
    app.store.acknowledge("math", "w", [Completed(claim, b"3", 60_000) for claim in claims])


def test_bound_calls_work_in_enqueue_many_and_schedules(app, add):
    ids = add.options(priority=2).enqueue_many((add.bind(n, b=1) for n in range(2)), ids=True).ids
    assert [(job.args, job.kwargs, job.priority) for job in map(app.get, ids)] == [([n], {"b": 1}, 2) for n in (0, 1)]
    with pytest.raises(TypeError, match="a call of other"):
        add.enqueue_many([app.call("other").bind()])
    with pytest.raises(TypeError, match="its own options"):
        add.enqueue_many([add.options(delay=5).bind(1)])
    app.schedule(add.bind(1, b=2), every=60, name="bound")
    app.schedule(add, args=[1], kwargs={"b": 2}, every=60)
    assert app.registry.schedules["bound"].row == app.registry.schedules["add"].row
    with pytest.raises(ConfigError, match="either to bind"):
        app.schedule(add.bind(1), args=[1], every=60)


def test_ref_reads_the_result_of_a_job_by_id(app, add):
    job_id = add.enqueue(1, 2).id
    complete_all(app)
    assert app.ref(job_id).result(0) == 3
    with pytest.raises(ResultGone):
        app.ref("unknown").result(0)


def test_async_forms_use_the_store_outside_the_event_loop(app, add, monkeypatch):
    store_of, in_loop = type(app.producer).store.fget, []

    def store(producer):
        in_loop.append(threading.current_thread() is threading.main_thread())
        return store_of(producer)

    monkeypatch.setattr(type(app.producer), "store", property(store))

    async def main():
        ref = await add.aenqueue(1, 2)
        later = await add.aenqueue_in(60, 1), await add.aenqueue_at(datetime.now(UTC) + timedelta(hours=1), 1)
        assert [await one.astatus() for one in later] == [State.DELAYED] * 2
        assert await app.acancel([one.id for one in later]) == [ResultCode.CANCELLED] * 2
        async with app.batch() as batch:
            await add.aenqueue_many((n,) for n in range(150))
        with pytest.raises(TimeoutError):
            await ref.aresult(0)
        assert len([job async for job in app.ajobs(state="pending")]) == 151
        waiting = asyncio.gather(ref.aresult(), batch.await_finished())
        await asyncio.to_thread(complete_all, app)
        result, stats = await waiting
        assert (result, stats.completed) == (3, 150)
        assert [one.value async for one in batch.aresults()] == [3] * 150
        assert (await (await app.aref(ref.id)).aget()).state is State.COMPLETED
        assert await app.arequeue(ref.id) is ResultCode.OK
        assert (await app.aenqueue("add", [1], priority=3)).queue == "math"
        assert await app.apurge(state="pending") == 2

    asyncio.run(main())
    assert set(in_loop) == {False}
