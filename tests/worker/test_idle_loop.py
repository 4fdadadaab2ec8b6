"""A worker without --concurrency runs its event loop while it waits for jobs."""

import asyncio
import sqlite3
from contextlib import closing

import pytest

from batchq import App
from batchq.system.pipes import pipe
from batchq.worker.idle_loop import IdleLoop
from tests.support.pools import on_spool
from tests.support.snippets import override
from tests.support.waiting import DEADLINE_S

APP = """
import asyncio, sqlite3

tasks = set()


async def get_db():
    db = sqlite3.connect("shop.db", check_same_thread=False)
    try:
        yield db
    finally:
        await asyncio.sleep(0.01)
        await asyncio.to_thread(db.close)


@app.job(max_attempts=1)
async def abandons_session():
    async for db in get_db():
        db.execute("insert into orders values ('abandoned')")
        raise ConnectionError


@app.job(result=True)
def ping():
    pass


async def after_release(action):
    while not os.path.exists("release"):
        await asyncio.sleep(0.01)
    os.remove("release")
    action()


@app.on_worker_start
async def start_task():
    tasks.add(asyncio.create_task(after_release(%s)))
"""


def test_abandoned_session_closes_and_a_task_of_a_start_hook_runs(rig):
    rig.app(APP % "lambda: open('renewed', 'w').close()")
    with closing(sqlite3.connect(rig.folder / "shop.db", isolation_level=None, timeout=DEADLINE_S)) as db:
        db.execute("create table orders (state)")
        pool = rig.start()
        rig.enqueue("abandons_session")
        rig.until_counts(dead=1)
        db.execute("insert into orders values ('new')")
        assert db.execute("select * from orders").fetchall() == [("new",)]
    rig.release()
    rig.until((rig.folder / "renewed").exists, "the task has run")
    assert pool.stop() == 0


@on_spool
@pytest.mark.slow
def test_worker_is_replaced_if_a_task_blocks_its_idle_loop(rig):
    rig.app(APP % "lambda: time.sleep(3600)" + override("batchq.worker.live_logs", INTERVAL_S=0.05))
    pool = rig.start("--timeout", "1s", "--grace", "0")
    [blocked] = pool.workers()
    # A worker registers before its start hooks run, and the task must not block those.
    rig.enqueue("ping")
    rig.until_counts(completed=1)
    rig.release()
    rig.until(lambda: pool.registered("default") not in ([], [blocked]), "another worker has started")
    assert "blocked the idle event loop" in pool.lines("worker_failed")[0]


def test_task_may_block_for_the_longest_async_timeout_after_the_wait():
    app = App("memory:", grace=5)
    app.job(name="short", timeout=10)(asyncio.sleep)
    app.job(name="long", timeout=100)(asyncio.sleep)
    idle = IdleLoop(app.registry, app.settings)
    answers = []
    read, write = pipe()
    with closing(asyncio.new_event_loop()) as loop, open(read, "rb"), open(write, "wb", buffering=0) as writer:
        loop.call_soon(answers.extend, map(idle.is_blocked_after, (3600, 105, 1, 1)))
        loop.call_soon(writer.write, b"job")
        idle.run(loop, [read], 3600)
    assert answers == [False, False, False, True]
    assert not idle.is_blocked_after(3600)


def test_closed_loop_leaves_the_wait_to_the_worker():
    app = App("memory:")
    loop = asyncio.new_event_loop()
    loop.close()
    assert IdleLoop(app.registry, app.settings).run(loop, [], 3600) > 0
