"""Valid uses of the public API, with their inferred types. Type checkers read this file; it is never run."""

from __future__ import annotations

from collections.abc import AsyncIterator, Coroutine
from datetime import UTC, datetime, timedelta
from typing import Any, assert_type
from uuid import uuid4

from batchq import (
    App,
    BatchJob,
    Job,
    JobDead,
    JobRef,
    ResultCode,
    ResultGone,
    State,
    current_job,
    exponential,
    fixed,
    full_jitter,
)

app = App("memory:", lease="30s", fallback=None)


@app.job
def plain(url: str, body: dict[str, int], *, retries: int = 0) -> int:
    return len(url) + len(body) + retries


@app.job(queue="webhooks", max_attempts=8, backoff=exponential(1.0, cap=300, jitter=0.2), timeout=30, result=True)
def deliver(url: str) -> list[str]:
    return [url]


@app.job
async def fetch(url: str) -> bytes:
    return url.encode()


@app.job(backoff=[1, 5, timedelta(seconds=30)], result=timedelta(hours=1))
async def later(url: str) -> float:
    return 1.0


@app.job(backoff=full_jitter(fixed(3)), batch_claim=False)
def nothing() -> None: ...


@app.job(backoff=lambda attempt, error: attempt * 2.0)
def anything(*args: int, **kwargs: str) -> None: ...


assert_type(plain("u", {"a": 1}, retries=2), int)
assert_type(plain.enqueue("u", {"a": 1}), JobRef[int])
assert_type(plain.enqueue("u", body={}, retries=1).result(timeout=10), int)
assert_type(plain.enqueue_in(60, "u", {}), JobRef[int])
assert_type(plain.enqueue_in(timedelta(minutes=1), "u", {}), JobRef[int])
assert_type(plain.enqueue_at(datetime.now(UTC), "u", {}), JobRef[int])
assert_type(deliver("u"), list[str])
assert_type(deliver.enqueue("u").result(), list[str])
assert_type(deliver.options(priority=5, job_id="x", max_attempts=1).enqueue("u"), JobRef[list[str]])
waiting: Coroutine[Any, Any, bytes] = fetch("u")
assert_type(fetch.enqueue("u"), JobRef[bytes])
assert_type(later.enqueue("u").result(), float)
assert_type(deliver.enqueue("u").status(), State | None)
assert_type(deliver.enqueue("u").get(), Job | None)
assert_type(app.cancel("x"), ResultCode)
assert_type(app.cancel(["x"]), list[ResultCode])
words: list[ResultCode] = app.requeue({"x"})
assert_type(app.get("x"), Job | None)
nothing.enqueue()
anything.enqueue(1, 2, a="b")
deliver.enqueue_many([("u",), {"url": "v"}], ids=True)


async def main() -> None:
    assert_type(await plain.aenqueue("u", {}), JobRef[int])
    assert_type(await fetch("u"), bytes)
    await plain.aenqueue_many(("u", {}) for _ in range(3))


@app.on_worker_start
def opened() -> None:
    assert_type(current_job().token, int)


@app.on_dead
def died(job: Job) -> None: ...


opened()


@app.job
def download(url: str) -> str:
    return url


@app.job
async def merge(pages: list[str], titles: dict[str, str] | None = None, *, name: str = "") -> int:
    return len(pages)


with app.workflow(idempotency_key="key") as flow:
    page = flow.add(download, "u")
    pages = [flow.add(download.options(priority=1), url=page) for _ in range(3)]
    assert_type(flow.add(merge, pages, name=page).after(page, pages).result(), int)
    assert_type(flow.add(merge, [page, page], {"a": page}).allow_failure().output, int)
    assert_type(flow.add(merge.bind([one.output for one in pages], name=page.output)).result(), int)
    flow.add("elsewhere", page, anything=3)
app.schedule(merge.bind(["a"]), cron="@daily", spread=3600)


@app.job
def scale(size: int, factor: float = 2.0) -> float:
    return size * factor


assert_type(next(deliver.map(["u"])), list[str])
assert_type(next(scale.options(priority=1).map(range(3), ordered=False, progress=True, timeout=5)), float)
assert_type(next(fetch.map(["u"], return_exceptions=True)), bytes | JobDead | ResultGone)
assert_type(next(plain.map(plain.bind(url, {}) for url in "uv")), int)


async def mapping(urls: AsyncIterator[str]) -> None:
    async for body in fetch.amap(urls):
        assert_type(body, bytes)
    async for size in scale.amap([1], return_exceptions=True):
        assert_type(size, float | JobDead | ResultGone)


@app.job(priority=5, timeout="30s", backoff=["1s", 5])
def urgent(size: int) -> int:
    return size


assert_type(urgent.enqueue_in("5m", 1).result("1m"), int)
app.enqueue(urgent, [1])
app.runs(handler=urgent, since="1h")


@app.job(batch=100, rate="500/s", limit=200, key=lambda shop: shop)
def insert(jobs: list[BatchJob]) -> None: ...


app.import_file("a.csv", insert, name=uuid4(), group=7, rename={"A": "b"}, drop=None, delay="5m")
assert_type(app.get(uuid4()), Job | None)
assert_type(app.cancel(uuid4()), ResultCode)
assert_type(app.cancel([uuid4(), 7]), list[ResultCode])
app.get_workflow(uuid4())
