"""A failed call's variables are freed without a garbage collection, and its exception is not changed."""

import asyncio
import gc
import json
import threading
import weakref

import pytest

from batchq.system.threads import working_threads
from batchq.worker.caller import Caller
from tests.support.pools import on_redis

APP = """
import asyncio, gc, json, weakref

alive = weakref.WeakSet()
options = {"backoff": fixed(3600)}


class Table:
    def __init__(self, name):
        gc.disable()
        self.name = name
        alive.add(self)


@app.job(**options)
async def raises():
    table = Table("raises")
    raise ConnectionError


@app.job(**options)
async def awaits_failure():
    table = Table("awaits_failure")
    await asyncio.get_running_loop().create_task(refuse())


async def refuse():
    raise ConnectionError


@app.job(timeout=0.05, **options)
async def times_out():
    table = Table("times_out")
    await asyncio.sleep(3600)


@app.job(threads=True, **options)
def returns_awaitable():
    async def call():
        table = Table("returns_awaitable")
        raise ConnectionError

    return call()


@app.job(queue="lists", batch=4, bisect=True, **options)
def bisected(jobs):
    if any(one.name == "bisected" for one in alive):
        open("kept-between-calls", "w").close()
    table = Table("bisected")
    raise ConnectionError


@app.job(queue="lists", batch=4, **options)
def marks(jobs):
    table = Table("marks")
    for job in jobs:
        try:
            raise ConnectionError
        except ConnectionError as error:
            job.fail(error)


@app.job(queue="lists", batch=4, **options)
async def async_list(jobs):
    table = Table("async_list")
    try:
        raise ConnectionError
    except ConnectionError as error:
        jobs[0].fail(error)
    raise ValueError


@app.job(queue="lists", threads=True)
def import_rows():
    with open("rows.csv", "w") as file:
        file.write("number\\n1\\n2\\n3\\n4\\n5\\n")
    for handler in (bisected, marks, async_list):
        app.import_file("rows.csv", handler, pack=True, queue="default", name=handler.name)


@app.job
async def report():
    with open("alive.json", "w") as file:
        json.dump(sorted(table.name for table in alive), file)
"""
ASYNC = ["raises", "awaits_failure", "times_out", "returns_awaitable"]
BATCH = ["bisected", "marks", "async_list"]


def kept_tables(rig, failures):
    rig.until_counts(delayed=failures)
    rig.enqueue("report")
    rig.until(lambda: (rig.folder / "alive.json").exists() and rig.stats().counts["active"] == 0, "it has reported")
    return json.loads((rig.folder / "alive.json").read_text())


@pytest.mark.slow_variants("^1")
@on_redis
@pytest.mark.parametrize("concurrency", [1, 4])
def test_failed_calls_keep_no_variables(rig, concurrency):
    rig.app(APP)
    pool = rig.start("-q", "default", "-c", str(concurrency), "--threads")
    workers = pool.workers()
    for name in ASYNC:
        rig.enqueue(name)
    for name in BATCH:
        rig.enqueue_many(name, [()] * 4)
    failures = len(ASYNC) + 4 * len(BATCH)
    if concurrency == 1:
        rig.enqueue("import_rows")
        failures += 5 * len(BATCH)
    assert kept_tables(rig, failures) == []
    # A concurrent worker does not bisect. It runs these jobs at once, so each may see the table of another.
    if concurrency == 1:
        assert not (rig.folder / "kept-between-calls").exists()
    assert pool.workers() == workers


def test_check_after_a_timeout_keeps_no_variables_of_other_threads():
    has_begun, may_end, alive = threading.Event(), threading.Event(), weakref.WeakSet()

    def work():
        rows = frozenset(range(3))
        alive.add(rows)
        has_begun.set()
        may_end.wait()

    thread = threading.Thread(target=work, name="handler")
    gc.disable()
    try:
        thread.start()
        has_begun.wait()
        names = working_threads(())
        may_end.set()
        thread.join()
        assert ("handler" in names, len(alive)) == (True, 0)
    finally:
        gc.enable()


def test_error_of_an_async_handler_keeps_its_cause_and_its_frames():
    async def handler():
        token = "expired"
        await asyncio.sleep(0)
        raise ConnectionError(token) from KeyError("token")

    caller = Caller()
    with pytest.raises(ConnectionError) as caught:
        caller.wait_for(handler())
    caller.close()
    assert (type(caught.value.__cause__), caught.value.__context__) == (KeyError, None)
    assert caught.traceback[-1].locals == {"token": "expired"}
