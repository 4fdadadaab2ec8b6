"""How fast is handler.map with CPU-bound jobs, compared with multiprocessing.Pool.imap on the same cores?

Both pools are started before the timing. Their runs alternate, so that other load affects both alike.
"""

import argparse
import multiprocessing
import statistics
import time
from collections.abc import Callable, Iterable

import rig
import work


def compute(cpu_ms: float) -> float:
    """The handler as a plain function, which multiprocessing can pickle."""
    return work.compute(cpu_ms)


def jobs_per_s(run: Callable[[list[float]], Iterable[float]], items: list[float]) -> float:
    began = time.perf_counter()
    assert list(run(items)) == items
    return len(items) / (time.perf_counter() - began)


def measure(args: argparse.Namespace, store: str, new_url: Callable[[], str]) -> None:
    url, items = new_url(), [args.ms] * args.jobs
    work.app.configure({"url": url})
    with multiprocessing.get_context("spawn").Pool(args.workers) as pool, rig.workers(url, args.workers, work.app):
        pool.map(compute, items[: args.workers], 1)
        runs = [
            (jobs_per_s(lambda items: pool.imap(compute, items), items), jobs_per_s(work.compute.map, items))
            for _ in range(args.repeat)
        ]
    work.app.close()
    ratio = statistics.median(ours / imap for imap, ours in runs)
    print(f"\n{args.jobs:,} jobs of {args.ms:g} ms, {args.workers} workers")
    print(f"{store:<6} Pool.imap   {rig.rate([imap for imap, _ in runs])}")
    print(f"{store:<6} handler.map {rig.rate([ours for _, ours in runs])}  {ratio:.0%} of imap")


if __name__ == "__main__":
    rig.main(
        __doc__,
        measure,
        jobs=rig.Option(1000, 5, "N", "jobs in each run"),
        ms=rig.Option(20.0, 1.0, "MS", "CPU time of each job"),
        workers=rig.Option(rig.cores(), 1, "N", "processes in each pool"),
    )
