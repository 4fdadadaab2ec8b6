"""How fast does the dashboard answer with a huge backlog, and does an open page slow the workers?

Pages are rendered in this process without the cache. CPU time includes the Redis server's. A tenth as many jobs are
dead as pending, and the first page of each list has ten jobs with 1 MiB of arguments.
"""

import argparse
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from batchq import App
from batchq.dashboard import Dashboard, local_only
from batchq.features.history.samples import DAY, HOUR
from batchq.job import Retried, pack_error
from support import rig, work

PAGES = (
    "/",
    "/?range=24h",
    "/jobs",
    "/jobs?state=dead",
    "/jobs?job=missing",
    "/jobs?state=dead&error=missing",
    "/failures",
    "/search?search=missing",
    "/backlog?arg=0",
)
LARGE = [(n, "x" * ((1 << 20) - 200)) for n in range(10)]
FRAMES = 'Traceback (most recent call last):\n  File "shop/tasks.py", line 41, in charge\n    gateway.confirm(order)\n'


def fill(app: App, jobs: int) -> None:
    store = app.store
    work.noop.enqueue_many((n, rig.PAD) for n in range(jobs // 10 - len(LARGE)))
    work.noop.enqueue_many(LARGE)
    store.register("default", "worker", 3_600_000)
    number = 0
    while claims := store.claim("default", "worker", 480, 0).claims:
        outcomes, now_ms = [], store.now_ms()
        for claim in claims:
            number += 1
            kind, text = f"Error{number % 20}", f"Order {number} was not confirmed"
            error = pack_error(kind, text, attempt=1, at_ms=now_ms, worker="worker", trace=f"{FRAMES}{kind}: {text}\n")
            outcomes.append(Retried(claim, 0, 1, error))
        store.acknowledge("default", "worker", outcomes)
    work.noop.enqueue_many(LARGE)
    work.noop.enqueue_many((n, rig.PAD) for n in range(jobs - len(LARGE)))
    for ring in (HOUR, DAY):
        for step in range(len(ring.slots)):
            at_ms = now_ms - step * ring.step_ms
            store.monitor().save_sample("default", [ring.slot(at_ms)], b"%d 0 0 %d" % (at_ms, jobs))
    counts = store.stats("default").counts
    if (counts["pending"], counts["dead"]) != (jobs, jobs // 10):
        raise RuntimeError(f"Unexpected counts: {counts}")


def fetch(web: Dashboard, page: str, headers: dict[str, str]) -> int:
    path, _, query = page.partition("?")
    response = web.respond("GET", path, query, headers, "benchmark")
    if response.status_code != 200:
        raise RuntimeError(f"{page} returned {response.status_code}")
    return len(response.body)


def drain(url: str, jobs: int, *, watched: bool) -> rig.Drained:
    """Drain a queue. If `watched`, poll the overview four times as often as a browser does."""
    done = threading.Event()

    def poll() -> None:
        with App(url) as app:
            web = Dashboard(app, auth=local_only)
            while watched and not done.wait(0.5):
                fetch(web, "/", {"x-batchq-poll": "1"})

    with ThreadPoolExecutor() as threads:
        viewer = threads.submit(poll)
        try:
            return rig.drained(url, work.app, work.noop, jobs, 1)
        finally:
            done.set()
            viewer.result()


def measure(args: argparse.Namespace, store: str, new_url: Callable[[], str]) -> None:
    url = new_url()

    def cpu_s() -> float:
        return time.process_time() + (rig.redis_cpu_s(url) if store == "redis" else 0)

    with work.app as app:
        app.configure({"url": url})
        fill(app, args.jobs)
        web = Dashboard(app, auth=local_only)
        for page in ("/", "/jobs"):
            fetch(web, page, {})  # Compiles the templates.
        for page in PAGES:
            wall, cpu = [], []
            for _ in range(args.repeat):
                used, began = cpu_s(), time.perf_counter()
                size = fetch(web, page, {})
                wall.append(1000 * (time.perf_counter() - began))
                cpu.append(1000 * (cpu_s() - used))
            rig.row(
                store, page, f"{rig.middle(wall):,.0f} ms", f"{rig.middle(cpu):,.0f} ms of CPU", f"{size >> 10} KiB"
            )
    pairs = [[drain(new_url(), args.jobs // 10, watched=one) for one in (False, True)] for _ in range(args.repeat)]
    seconds = rig.middle(watched.seconds / alone.seconds for alone, watched in pairs)
    cost = rig.middle((b.workers_us + b.redis_us) / (a.workers_us + a.redis_us) for a, b in pairs)
    rig.row(store, "draining with a page open", f"{seconds:.2f}x the time", f"{cost:.2f}x the CPU per job")


if __name__ == "__main__":
    rig.main(__doc__, measure, jobs=rig.Option(1_000_000, 1000, "N", "pending jobs"))
