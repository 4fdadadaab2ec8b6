"""Read by the type checker, never run: each line marked E must be an error, and no other."""

from __future__ import annotations

from batchq import App, current_job
from batchq.webhooks import register

app = App("memory:")


@app.job
def plain(url: str, body: dict[str, int], *, retries: int = 0) -> int:
    return 1


@app.job(queue="webhooks")
def deliver(url: str) -> str:
    return url


@app.job
async def fetch(url: str) -> bytes:
    return b""


plain.enqueue("u", {"a": 1})
plain.enqueue("u")  # E
plain.enqueue(3, {})  # E
plain.enqueue("u", {}, 3)  # E
plain.enqueue("u", {}, retry=3)  # E
plain.enqueue("u", {}, retries="3")  # E
plain.enqueue_in(60, 3, {})  # E
plain.enqueue_in([60], "u", {})  # E
plain.enqueue_at(60, "u", {})  # E
plain.options(priority=1).enqueue("u", 3)  # E
plain.options(prio=1)  # E
plain("u")  # E
deliver.enqueue(b"u")  # E
deliver.enqueue("u", "v")  # E
fetch.enqueue(3)  # E
number: int = deliver.enqueue("u").result()  # E
text: str = fetch("u")  # E
deliver.enqueue_many([["u"]])  # E
app.enqueue(3)  # E
app.job(queue=3)  # E
app.job(timeout=[30])  # E


async def main() -> None:
    await plain.aenqueue("u", {})
    await plain.aenqueue(3, {})  # E


@app.on_dead  # E
def died(nothing: int) -> None: ...


App(max_atempts=3)  # E
App(max_attempts="three")  # E
app.configure(url="memory:", leese=3)  # E
app.schedule(deliver.bind(3), every=5)  # E
deliver.enqueue_many(deliver.bind(n) for n in range(3))  # E
deliver.delay("u")  # E
app.task(print)  # E
register(app, max_atempts=3)  # E
register(app, weight="high")  # E
hook = register(app, allow="127.0.0.1", priority=1, group=lambda url, body: url, expires="1h")
hook.enqueue("https://example.org")  # E
hook.options(priority=1).enqueue("https://example.org", {}, header={})  # E
hook.enqueue("https://example.org", {}, headers={"a": "b"})
print(current_job(required=False).id)  # E


async def waits() -> None:
    ref = await deliver.aenqueue_in(5, 3)  # E
    print(await ref.aresult() + 1)  # E
    await app.aget(3.5)  # E
    await app.aenqueue("deliver", ["u"], priority=1)
    async for job in app.ajobs(state="dead"):
        print(job.nothing)  # E


@app.job
def merge(pages: list[str], title: str) -> int:
    return len(pages)


with app.workflow() as flow:
    page = flow.add(deliver, "u")
    pages = [page, page]
    count = flow.add(merge, pages, "title")
    flow.add(deliver)  # E
    flow.add(deliver, 3)  # E
    flow.add(deliver, "u", "v")  # E
    flow.add(deliver.options(priority=1), uri="u")  # E
    flow.add(deliver.bind(3))  # E
    flow.add(plain, page, 3)  # E
    flow.add(merge, pages)  # E
    flow.add(merge, pages, 3)  # E
    flow.add(merge, [1, 2], "title")  # E
    flow.add(deliver, count.output)  # E
    flow.add(merge, [count.output], "title")  # E
    flow.add(merge, pages, title=count.output)  # E
title: str = count.result()  # E
app.schedule(deliver.bind("u"), every=5, spread=[1])  # E
deliver.map([3])  # E
deliver.options(priority=1).amap([3])  # E
deliver.map(["u"], order=False)  # E
plain.map(["u"])  # E
next(deliver.map(["u"], return_exceptions=True)).upper()  # E
app.import_file("a.csv", deliver, only_chnaged=True)  # E
app.import_file("a.csv", deliver, rename="A=b")  # E
