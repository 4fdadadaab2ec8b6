"""What does the history of attempts cost, and how fast is a search?

Pools with and without history take turns. The size is sampled while a pool works, and the search is for the oldest run.
Jobs with a password are compared with jobs that have the same text under an ordinary name.
"""

import argparse
import os
import statistics
import time
from collections.abc import Callable

from batchq.core.reporting.history import ChunkName
from support import payloads, rig, work

WORKERS = 2
LIMIT_MIB = 8


def drain(url: str, jobs: int, level: str) -> rig.Drained:
    os.environ["BATCHQ_HISTORY"] = level
    try:
        return rig.drained(url, work.app, work.noop, jobs, WORKERS)
    finally:
        del os.environ["BATCHQ_HISTORY"]


def stored_bytes() -> int:
    return sum(ChunkName.parse(name).size for name in work.app.store.monitor().run_names("default"))


def largest_size(url: str, jobs: int) -> tuple[int, int]:
    """Return the largest size that was seen, and the number of runs at the end."""
    work.app.configure({"url": url})
    work.noop.enqueue_many((n, rig.PAD) for n in range(jobs))
    sizes = [0]
    with rig.workers(url, WORKERS, work.app):
        while work.app.store.stats("default").totals["completed"] < jobs:
            sizes.append(stored_bytes())
            time.sleep(0.05)
    runs = len(work.app.runs(limit=jobs))
    work.app.close()
    return max(sizes), runs


def search_ms(url: str, jobs: int) -> float:
    work.app.configure({"url": url})
    work.noop.enqueue(0, "customer 4711")
    work.noop.enqueue_many((n, rig.PAD) for n in range(1, jobs))
    with rig.workers(url, WORKERS, work.app, args=["--history-size", "1GiB"]):
        rig.wait_completed(work.app.store, jobs)
    times = []
    for _ in range(5):
        began = time.perf_counter()
        [_] = work.app.runs("Customer 4711")
        times.append(1000 * (time.perf_counter() - began))
    work.app.close()
    return statistics.median(times)


def measure_masking(args: argparse.Namespace, store: str, new_url: Callable[[], str]) -> None:
    def cpu_us(handler: object, event: object) -> float:
        run = rig.drained(new_url(), work.app, handler, args.jobs // 5, WORKERS, ("tulip-garden!", event))
        return run.workers_us + run.redis_us

    for size, event in (("100 bytes", rig.PAD), ("7 KB", payloads.push())):
        pairs = [(cpu_us(work.with_note, event), cpu_us(work.with_password, event)) for _ in range(args.repeat)]
        plain, masked = map(statistics.median, zip(*pairs, strict=True))
        rig.row(store, f"{size} with a password", f"{masked:.1f} us of CPU per job", f"{plain:.1f} without")


def measure(args: argparse.Namespace, store: str, new_url: Callable[[], str]) -> None:
    pairs = [(drain(new_url(), args.jobs, "off"), drain(new_url(), args.jobs, "full")) for _ in range(args.repeat)]
    for level, runs in zip(("off", "full"), zip(*pairs, strict=True), strict=True):
        cpu_us = statistics.median(run.workers_us + run.redis_us for run in runs)
        rates = rig.rate([args.jobs / run.seconds for run in runs])
        rig.row(store, f"no-op jobs, history {level}", rates, f"{cpu_us:.1f} us of CPU per job")
    rig.row(store, "rate with history / without", f"{statistics.median(a.seconds / b.seconds for a, b in pairs):.2f}")
    size, kept = largest_size(new_url(), 3 * args.jobs)
    rig.row(store, f"largest size, limit {LIMIT_MIB} MiB", f"{size / 2**20:.2f} MiB", f"{kept:,} runs")
    rig.row(store, f"search in {args.jobs:,} runs", f"{search_ms(new_url(), args.jobs):.0f} ms")
    measure_masking(args, store, new_url)


if __name__ == "__main__":
    rig.main(__doc__, measure, jobs=rig.Option(100_000, 300, "N", "jobs of a run"))
