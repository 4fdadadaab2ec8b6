"""The harness in async tests, and its handling of interrupts."""

import asyncio
import signal
import socket
import threading

import pytest

from batchq import App


@pytest.fixture
def app():
    return App("memory:", max_attempts=1)


@pytest.fixture
def loops(app):
    """Hooks that hold a connection, and a handler `query` that uses it. Lists the loop of each call."""
    seen, state = [], {}

    @app.on_worker_start(in_tests=True)
    async def connect():
        near, state["peer"] = socket.socketpair()
        state["reader"], state["writer"] = await asyncio.open_connection(sock=near)
        seen.append(asyncio.get_running_loop())

    @app.on_worker_stop(in_tests=True)
    async def disconnect():
        state["writer"].close()
        await state["writer"].wait_closed()
        state["peer"].close()
        seen.append(asyncio.get_running_loop())

    @app.job(result=True)
    async def query():
        state["peer"].send(b"answer\n")
        await state["reader"].readline()
        seen.append(asyncio.get_running_loop())

    return seen


def test_awaited_calls_use_the_loop_of_the_test(app, loops):
    async def test():
        async with app.testing(raises=True) as jobs:
            await app.call("query").aenqueue()
            await app.call("query").options(delay=60).aenqueue()
            assert len(await jobs.arun_pending()) == 1
            await jobs.aadvance(30)
            assert len(await jobs.arun_for(30)) == 1
        assert loops == [asyncio.get_running_loop()] * 4

    asyncio.run(test())


def test_blocking_calls_in_an_async_test_share_one_loop(app, loops):
    async def test():
        with app.testing(raises=True) as jobs:
            for _ in range(2):
                await app.call("query").aenqueue()
                jobs.run_pending()
            await app.call("query").aenqueue()
            await jobs.arun_pending()

    asyncio.run(test())
    assert loops == [loops[0]] * 5


@pytest.mark.parametrize("is_closed_first", [True, False])
def test_sync_fixture_runs_stop_hooks_on_the_loop_of_the_test(app, loops, is_closed_first):
    runner = asyncio.Runner()
    loop = runner.get_loop()
    with app.testing(inline=True, raises=True):
        runner.run(app.call("query").aenqueue())
        if is_closed_first:
            runner.close()
    runner.close()
    assert loops == [loop] * 3


def test_hooks_run_again_for_a_new_loop(app, loops):
    with app.testing(inline=True, raises=True):
        asyncio.run(app.call("query").aenqueue())
        asyncio.run(app.call("query").aenqueue())
    assert loops == [loops[0]] * 3 + [loops[3]] * 3


def test_blocking_call_warns_if_it_cannot_use_the_loop_of_the_hooks(app):
    async def nothing():
        pass

    app.on_worker_start(nothing, in_tests=True)
    handler = app.job(nothing)

    async def test():
        async with app.testing(inline=True):
            await handler.aenqueue()
            with pytest.warns(RuntimeWarning, match="arun_pending"):
                handler.enqueue()

    asyncio.run(test())


def test_every_kind_of_handler_runs_in_the_thread_of_the_test(app):
    threads = []

    async def note():
        threads.append(threading.current_thread())

    app.on_worker_start(lambda: threads.append(threading.current_thread()), in_tests=True)
    app.on_dead(lambda job: threads.append(threading.current_thread()))
    app.job(note)
    app.job(name="starts_a_loop")(lambda: asyncio.run(note()))
    app.job(name="dies")(lambda: 1 / 0)

    @app.job(batch=5)
    async def many(jobs):
        await note()

    async def test():
        async with app.testing() as jobs:
            for name in "note", "starts_a_loop", "dies", "many":
                await app.call(name).aenqueue()
            await jobs.arun_pending()
            assert [job.job for job in app.jobs()] == ["dies"]

    asyncio.run(test())
    assert threads == [threading.current_thread()] * 5


def test_awaiting_a_result_runs_its_job_and_nested_jobs(app):
    @app.job
    async def inner():
        return id(asyncio.get_running_loop())

    @app.job
    async def outer():
        async with app.workflow() as flow:
            step = flow.add(inner)
        return await step.aresult(60)

    async def test():
        with app.testing():
            async with app.workflow() as flow:
                step = flow.add(outer)
            assert await step.aresult(60) == id(asyncio.get_running_loop())

    asyncio.run(test())


def test_concurrent_inline_enqueues_run_one_at_a_time(app):
    seen = []

    @app.job
    async def work(number):
        seen.append(number)
        await asyncio.sleep(0)
        seen.append(number)

    async def enqueue(number):
        await work.aenqueue(number)
        assert seen.count(number) == 2

    @app.testing(inline=True)
    async def test():
        await asyncio.gather(*map(enqueue, range(3)))

    asyncio.run(test())
    assert seen == [0, 0, 1, 1, 2, 2]


def test_cancelling_the_test_cancels_the_handler(app):
    started, seen = asyncio.Event(), []

    @app.job
    async def hang():
        try:
            started.set()
            await asyncio.Event().wait()
        finally:
            seen.append("cleaned up")

    async def test():
        async with app.testing() as jobs:
            refs = [hang.enqueue(), hang.enqueue()]
            task = asyncio.create_task(jobs.arun_pending())
            await started.wait()
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
            assert seen == ["cleaned up"]
            assert [(ref.status(), ref.get().attempt) for ref in refs] == [("pending", 0)] * 2

    asyncio.run(test())


@pytest.mark.parametrize("interrupt", [KeyboardInterrupt, pytest.fail.Exception])
@pytest.mark.parametrize("kind", ["plain", "waiting", "group", "batch"])
def test_interrupt_reaches_the_test_and_releases_the_job(app, kind, interrupt):
    cleaned = []

    def on_signal(*args):
        raise interrupt("stop")

    @app.job
    def plain():
        signal.raise_signal(signal.SIGUSR2)

    @app.job
    async def waiting():
        main = threading.get_ident()
        loop = asyncio.get_running_loop()
        # Raise from the loop's wait, as a signal does that arrives while every task is suspended.
        select = loop._selector.select

        def interrupted(timeout):
            loop._selector.select = select
            signal.pthread_kill(main, signal.SIGUSR2)
            return select(timeout)

        loop._selector.select = interrupted
        try:
            await asyncio.Event().wait()
        finally:
            cleaned.append(True)

    @app.job
    def group():
        raise BaseExceptionGroup("tasks", [ValueError(), interrupt("stop")])

    @app.job(batch=2)
    def batch(jobs):
        jobs[0].done()
        plain()

    before = signal.signal(signal.SIGUSR2, on_signal)
    try:
        with app.testing() as jobs:
            ref = app.enqueue(kind)
            with pytest.raises(BaseExceptionGroup if kind == "group" else interrupt):
                jobs.run_pending()
            assert (ref.status(), ref.get().attempt) == ("pending", 0)
            assert cleaned == [True] * (kind == "waiting")
    finally:
        signal.signal(signal.SIGUSR2, before)


@pytest.mark.parametrize("error", [SystemExit, asyncio.CancelledError])
def test_exit_or_cancellation_raised_by_a_handler_only_fails_the_attempt(app, error):
    @app.job
    async def leave():
        raise error

    async def test():
        async with app.testing(inline=True):
            assert (await leave.aenqueue()).status() == "dead"

    asyncio.run(test())
