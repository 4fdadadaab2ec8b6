"""Maps whose input waits, or belongs to the caller's thread or task."""

import asyncio
import contextvars
import multiprocessing
import queue
import sqlite3
import threading

import pytest

from batchq import App
from batchq.features.batches import mapping
from tests.support.rig import until

pytestmark = pytest.mark.timeout(30)
PAGES = list(range(1, 16))


def find_links(page):
    return [page, [2 * page, 2 * page + 1] if page < 8 else []]


@pytest.fixture
def links():
    app = App("memory:")
    with app.testing():
        yield app.job(name="links")(find_links)


@pytest.fixture
def idle_app(tmp_path):
    """An app without a pool or the test harness."""
    app = App(spool=str(tmp_path))
    yield app
    app.close()


class Crawler:
    def __init__(self, todo):
        self.todo, self.seen, self.left = todo, [], 1
        todo.put_nowait(1)

    def visit(self, page, found):
        self.seen.append(page)
        self.left += len(found) - 1
        for link in found if self.left else [None]:
            self.todo.put_nowait(link)


@pytest.mark.parametrize("ordered", [True, False])
@pytest.mark.parametrize("kind", [queue.Queue, queue.SimpleQueue, multiprocessing.Queue])
def test_results_can_feed_a_queue(links, kind, ordered):
    crawler = Crawler(kind())
    for result in links.map(iter(crawler.todo.get, None), ordered=ordered):
        crawler.visit(*result)
    assert crawler.seen == PAGES


def test_results_can_feed_a_generator_in_the_background(links):
    crawler = Crawler(queue.Queue())
    for result in links.map((page for page in iter(crawler.todo.get, None)), background_input=True):
        crawler.visit(*result)
    assert crawler.seen == PAGES
    until(lambda: all(thread.name != "batchq-map-input" for thread in threading.enumerate()), "the reader has ended")


@pytest.mark.parametrize("background", [False, True])
def test_results_can_feed_an_async_generator(links, background):
    crawler, tasks = Crawler(asyncio.Queue()), set()

    async def pages():
        while page := await crawler.todo.get():
            tasks.add(asyncio.current_task())
            yield page

    async def main():
        async for result in links.amap(pages(), background_input=background):
            crawler.visit(*result)
        assert (len(tasks), asyncio.current_task() in tasks) == (1, not background)

    asyncio.run(main())
    assert crawler.seen == PAGES


def test_generator_is_read_in_the_callers_thread_and_context(links):
    connection, variable = sqlite3.connect(":memory:"), contextvars.ContextVar("variable")

    def pages():
        variable.set("set by the input")
        yield from (page for (page,) in connection.execute("VALUES (8), (9)"))

    assert [page for page, _ in links.map(pages())] == [8, 9]
    assert variable.get() == "set by the input"
    connection.close()


@pytest.mark.parametrize("holds_lock", [False, True])
def test_loop_body_does_not_run_during_the_inputs_io(links, holds_lock):
    connection = asyncio.Lock()

    async def query():
        async with connection:
            await asyncio.sleep(0.002)

    async def queried():
        for page in range(8, 20):
            await query()
            yield page

    async def locked():
        for page in range(8, 20):
            async with connection:
                await asyncio.sleep(0.002)
            yield page

    async def main():
        return [connection.locked() async for _ in links.amap(locked() if holds_lock else queried())]

    assert asyncio.run(main()) == [False] * 12


def test_leaving_the_loop_takes_no_later_item(links):
    todo = queue.Queue()
    todo.put(1)
    for _ in links.map(iter(todo.get, None)):
        break
    todo.put(2)
    assert todo.get_nowait() == 2


@pytest.mark.parametrize("background", [False, True])
def test_closing_cancels_the_wait_of_an_async_input(links, background):
    ended = []

    async def pages():
        try:
            yield 1
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            ended.append(True)

    async def main():
        results = links.amap(pages(), background_input=background)
        await anext(results)
        await results.aclose()
        assert (ended, len(asyncio.all_tasks())) == ([True], 1)

    asyncio.run(main())


def test_timeout_does_not_run_without_jobs(idle_app):
    todo = queue.Queue()
    threading.Timer(0.05, todo.put, [None]).start()
    assert list(idle_app.job(find_links).map(iter(todo.get, None), timeout=0.001)) == []


def test_timeout_runs_while_the_input_of_amap_blocks(idle_app):
    released = threading.Event()

    def pages():
        yield 1
        released.wait()

    async def main():
        with pytest.raises(TimeoutError, match="1 are unfinished"):
            await anext(idle_app.job(find_links).amap(pages(), timeout=0.01))

    asyncio.run(main())
    released.set()


def test_error_of_a_background_input_follows_the_earlier_results(links):
    seen = []
    with pytest.raises(ZeroDivisionError):
        seen.extend(links.map((8 // n for n in (1, 0)), background_input=True))
    assert seen == [[8, []]]


def test_blocked_generator_has_its_jobs_sent_and_warns_and_can_be_interrupted(idle_app, monkeypatch, caplog):
    monkeypatch.setattr(mapping, "RENEW_S", 0.01)
    monkeypatch.setattr(mapping, "BLOCKED_INPUT_S", 0)
    store = idle_app.store

    def pages():
        yield from (1, 2)
        until(lambda: store.stats("default").counts["pending"] == 2, "the jobs are sent")
        assert "map_input_blocks" not in caplog.text
        idle_app.cancel(f"{store.batches('default')[0].id}.0")
        until(lambda: "background_input=True" in caplog.text, "the map warns")
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        next(idle_app.job(find_links).map(pages()))
    assert (store.stats("default").counts["pending"], store.batches("default")) == (0, [])
