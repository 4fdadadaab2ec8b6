"""Enqueueing from asyncio event loops."""

import asyncio
import os
import signal
import threading
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path

import pytest

from batchq import App
from batchq.client.bridge import THREADS, Bridge
from batchq.client.producer import LAST_WAIT_S
from batchq.job import NewJob
from tests.support.rig import freeze
from tests.support.servers import Server
from tests.support.timeouts import HOUR_S, set_timeout
from tests.support.waiting import DEADLINE_S

Serve = Callable[..., Server]


def test_aenqueue_does_not_block_the_loop_while_redis_hangs(serve: Serve, tmp_path: Path) -> None:
    server = serve()
    app = App(server.url, spool=str(tmp_path / "spool"), fallback_ephemeral=True, enqueue_timeout=HOUR_S)

    @app.job
    async def deliver(number: int) -> None: ...

    async def count_spooled() -> int:
        calls = [deliver.aenqueue_many((number,) for number in range(50)), *map(deliver.aenqueue, range(300))]
        return sum(result.spooled for result in await asyncio.gather(*calls))

    async def main() -> None:
        assert await count_spooled() == 0
        # Only the loop can resume the server, so a call that blocked the loop would never return.
        freeze(server.pid)
        asyncio.get_running_loop().call_later(0.3, os.kill, server.pid, signal.SIGCONT)
        assert await count_spooled() == 0
        freeze(server.pid)
        set_timeout(app, 0.3)
        assert await count_spooled() == 350

    try:
        asyncio.run(main())
    finally:
        os.kill(server.pid, signal.SIGCONT)
        app.close()


def test_invalid_aenqueue_does_not_fail_concurrent_calls(serve: Serve, tmp_path: Path) -> None:
    app = App(serve().url, spool=str(tmp_path / "spool"), fallback_ephemeral=True)

    @app.job
    async def deliver(number: int) -> None: ...

    async def main() -> list[object]:
        calls = [deliver.aenqueue(1), deliver.aenqueue({1, 2}), deliver.aenqueue(3)]  # type: ignore[arg-type]
        return list(await asyncio.gather(*calls, return_exceptions=True))

    one, two, three = asyncio.run(main())
    assert isinstance(two, TypeError)
    assert "args[0]" in str(two)
    assert not isinstance(one, Exception)
    assert not isinstance(three, Exception)
    assert app.stats()["queues"]["default"]["counts"]["pending"] == 2
    app.close()


def test_cancelled_calls_and_closed_loops_do_not_affect_other_calls() -> None:
    sending, proceed = threading.Event(), threading.Event()

    def send(queue, jobs):
        sending.set()
        proceed.wait()
        return [(job.id, True, False) for job in jobs]

    bridge = Bridge(send, None)

    async def abandon():
        call = asyncio.create_task(bridge.send("q", NewJob("abandoned", b"{}")))
        await asyncio.sleep(0)
        sending.wait()
        assert not call.done()

    async def main():
        cancelled, kept = (asyncio.create_task(bridge.send("q", NewJob(name, b"{}"))) for name in ("cancelled", "kept"))
        await asyncio.sleep(0)
        cancelled.cancel()
        proceed.set()
        return await kept

    asyncio.run(abandon())
    assert asyncio.run(main()) == ("kept", True, False)


WAITING_CALLS = {
    "aenqueue": lambda app, handler: handler.aenqueue(),
    "app.aenqueue": lambda app, handler: app.aenqueue(handler),
    "aenqueue_many": lambda app, handler: handler.aenqueue_many([()]),
}


@pytest.mark.parametrize("form", WAITING_CALLS)
def test_calls_that_wait_for_room_hold_up_no_other_and_stop_when_cancelled(tmp_path, monkeypatch, form):
    app = App(f"spool:{tmp_path}", max_pending="exports:1", when_full="1h")
    export, mail = (app.job(name=queue, queue=queue)(lambda: None) for queue in ("exports", "mail"))
    export.enqueue()
    write, tried = app.producer.write, set()

    def write_and_note(queue, jobs, *args, **options):
        tried.add(jobs[0].id)
        return write(queue, jobs, *args, **options)

    monkeypatch.setattr(app.producer, "write", write_and_note)

    async def main():
        last, *others = [asyncio.create_task(WAITING_CALLS[form](app, export)) for _ in range(2 * THREADS)]
        async with asyncio.timeout(DEADLINE_S):
            while len(tried) < 2 * THREADS:
                await asyncio.sleep(0.01)
            await mail.aenqueue()
            for call in others:
                call.cancel()
            await asyncio.wait(others)
            # An attempt that had begun may still take the room.
            while not last.done():
                await app.apurge(state="pending", queue="exports")
                await asyncio.sleep(0.01)
            await last

    with app:
        asyncio.run(main())
        # This returns only when no thread waits any more. The queue has room for one job at most.
        app.producer._bridge.get()._pool.shutdown()
        assert app.store.stats("mail").counts["pending"] == 1


def test_calls_that_keep_asking_for_room_leave_threads_for_other_calls(tmp_path, monkeypatch):
    app = App(f"spool:{tmp_path}", max_pending="exports:1", when_full="1h")
    export, mail = (app.job(name=queue, queue=queue)(lambda: None) for queue in ("exports", "mail"))
    export.enqueue()
    write, tried, stuck, released = app.producer.write, set(), [], threading.Event()

    def write_slowly_again(queue, jobs, *args, **options):
        if len(tried) == 2 * THREADS and queue == "exports":
            stuck.append(jobs)
            released.wait()
        tried.add(jobs[0].id)
        return write(queue, jobs, *args, **options)

    monkeypatch.setattr(app.producer, "write", write_slowly_again)

    async def main():
        calls = [asyncio.create_task(export.aenqueue()) for _ in range(2 * THREADS)]
        try:
            async with asyncio.timeout(DEADLINE_S):
                while len(stuck) < THREADS // 2:
                    await asyncio.sleep(0.01)
                # Each call's pause ends before this one.
                await asyncio.sleep(LAST_WAIT_S)
                await mail.aenqueue()
        finally:
            released.set()
        assert not any(call.done() for call in calls)

    with app:
        asyncio.run(main())
        app.producer._bridge.get()._pool.shutdown()
        assert app.store.stats("mail").counts["pending"] == 1


def test_calls_that_are_cancelled_before_their_thread_starts_free_their_places(monkeypatch):
    bridge = Bridge(None, None)

    async def main():
        with monkeypatch.context() as patch:
            patch.setattr(bridge._pool, "submit", lambda *args: Future())
            calls = [asyncio.create_task(bridge.run(int)) for _ in range(THREADS)]
            await asyncio.sleep(0)
            for call in calls:
                call.cancel()
            await asyncio.wait(calls)
        return await asyncio.wait_for(bridge.run(int), DEADLINE_S)

    assert asyncio.run(main()) == 0
