"""How much slower is it to enqueue a unique or expiring job than a plain one?

Every job has a key of its own, so none is a duplicate. The variants alternate within each repetition.
"""

import argparse
import statistics
import time
from collections.abc import Callable
from typing import Any

from support import rig, work

VARIANTS: dict[str, dict[str, Any]] = {"plain": {}, "unique": {"unique": True}, "expires": {"expires": 3600}}


def rate(url: str, jobs: int, options: dict[str, Any], *, bulk: bool) -> float:
    with work.app as app:
        app.configure({"url": url})
        call = work.noop.options(**options)
        call.enqueue(-1, rig.PAD)
        began = time.perf_counter()
        if bulk:
            call.enqueue_many((n, rig.PAD) for n in range(jobs))
        else:
            for n in range(jobs):
                call.enqueue(n, rig.PAD)
        seconds = time.perf_counter() - began
        if (pending := app.store.stats("default").counts["pending"]) != jobs + 1:
            raise RuntimeError(f"{pending} jobs are pending, but {jobs + 1} were enqueued")
    return jobs / seconds


def measure(args: argparse.Namespace, store: str, new_url: Callable[[], str]) -> None:
    for case, jobs, bulk in (("one at a time", args.jobs // 20, False), ("enqueue_many", args.jobs, True)):
        runs: dict[str, list[float]] = {name: [] for name in VARIANTS}
        for _ in range(args.repeat):
            for name, options in VARIANTS.items():
                runs[name].append(rate(new_url(), jobs, options, bulk=bulk))
        for name, rates in runs.items():
            ratio = statistics.median(rates) / statistics.median(runs["plain"])
            rig.row(store, f"{case}, {name}", rig.rate(rates), f"{ratio:.2f}x of plain")


if __name__ == "__main__":
    rig.main(__doc__, measure, jobs=rig.Option(30_000, 500, "N", "jobs in bulk; a twentieth of it one at a time"))
