"""Maps whose input waits, or belongs to the caller's thread or task."""

import asyncio
import contextvars
import multiprocessing
import queue
import sqlite3
import threading

import pytest

from batchq import App, ResultGone
from batchq.features.batches import mapping
from tests.support.waiting import DEADLINE_S, let_pass, until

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


def test_results_can_feed_an_async_generator_in_the_background(links):
    crawler, tasks = Crawler(asyncio.Queue()), set()

    async def pages():
        while page := await crawler.todo.get():
            tasks.add(asyncio.current_task())
            yield page

    async def main():
        async for result in links.amap(pages(), background_input=True):
            crawler.visit(*result)
        assert (len(tasks), asyncio.current_task() in tasks) == (1, False)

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


def test_loop_body_does_not_run_while_an_async_input_is_read(links):
    connection = asyncio.Lock()

    async def pages():
        for page in range(8, 20):
            await connection.acquire()
            await asyncio.sleep(0.002)
            connection.release()
            yield page

    async def main():
        return [connection.locked() async for _ in links.amap(pages())]

    assert asyncio.run(main()) == [False] * 12


def test_loop_body_of_amap_does_not_run_while_a_plain_input_is_read(idle_app, monkeypatch, caplog):
    monkeypatch.setattr(mapping, "RENEW_S", 0.01)
    monkeypatch.setattr(mapping, "BLOCKED_INPUT_S", 0)
    connection = threading.Lock()

    def pages():
        yield 1
        with connection:
            until(lambda: idle_app.store.stats("default").counts["pending"], "the job is sent")
            idle_app.cancel(f"{idle_app.store.batches('default')[0].id}.0")
            until(lambda: "map_input_blocks" in caplog.text, "the map holds back the ended job")

    async def main():
        return [connection.locked() async for _ in idle_app.job(find_links).amap(pages(), return_exceptions=True)]

    assert asyncio.run(main()) == [False]


@pytest.mark.parametrize("is_async", [False, True])
def test_background_input_fills_a_large_pool_before_any_job_ends(idle_app, monkeypatch, is_async):
    store, links = idle_app.store, idle_app.job(find_links)
    has_pool = threading.Event()

    def masters():
        if store.stats("default").counts["pending"] == mapping.JOBS_PER_SLOT:
            has_pool.set()
        return [{"queues": ["default"], "processes": 3}] if has_pool.is_set() else []

    def pages():
        yield from range(3 * mapping.JOBS_PER_SLOT - 1)
        idle_app.cancel(f"{store.batches('default')[0].id}.0")

    async def async_pages():
        for page in pages():
            yield page

    async def main():
        await anext(links.amap(async_pages(), background_input=True, timeout=DEADLINE_S))

    monkeypatch.setattr(mapping, "COUNT_POOLS_S", 0)
    monkeypatch.setattr(type(store), "masters", lambda self: masters())
    with pytest.raises(ResultGone):
        asyncio.run(main()) if is_async else next(links.map(pages(), background_input=True, timeout=DEADLINE_S))


def test_leaving_the_loop_takes_no_later_item(links):
    todo = queue.Queue()
    todo.put(1)
    for _ in links.map(iter(todo.get, None)):
        break
    todo.put(2)
    assert todo.get_nowait() == 2


def test_closing_cancels_the_wait_of_a_background_task(links):
    ended = []

    async def pages():
        try:
            yield 1
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            ended.append(True)

    async def main():
        results = links.amap(pages(), background_input=True)
        await anext(results)
        await results.aclose()
        assert (ended, len(asyncio.all_tasks())) == ([True], 1)

    asyncio.run(main())


def test_timeout_does_not_run_without_jobs(idle_app):
    class LateQueue(queue.Queue):
        """Gets its sentinel when the map has found it empty ten times, each for longer than the timeout."""

        checks = 0

        def empty(self):
            let_pass(0.002)
            self.checks += 1
            if self.checks > 10:
                self.put(None)
            return super().empty()

    todo = LateQueue()
    assert list(idle_app.job(find_links).map(iter(todo.get, None), timeout=0.001)) == []


def test_timeout_runs_while_a_background_input_blocks(idle_app):
    released = threading.Event()

    def pages():
        yield 1
        released.wait()

    async def main():
        with pytest.raises(TimeoutError, match="1 are unfinished"):
            await anext(idle_app.job(find_links).amap(pages(), timeout=0.01, background_input=True))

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
