"""How long does `enqueue` take beside handlers that compute in Python, print and report progress?

A producer enqueues to a queue that no pool serves, with random pauses. Leave it a free core: on a busy machine, a
handler cannot take the GIL at once from its worker's writing thread, which hides the delay.
"""

import argparse
import random
import time
from collections.abc import Callable

from cpu.computing_work import app, compute
from support import rig

ACTIVITIES = ("only computes", "prints", "reports progress")
MEAN_PAUSE_S = 0.02


def measure(args: argparse.Namespace, store: str, new_url: Callable[[], str]) -> None:
    for activity in ACTIVITIES:
        times_ms = [ms for _ in range(args.repeat) for ms in enqueue_times_ms(args, new_url(), activity)]
        median, p99 = rig.middle(times_ms), rig.percentile(times_ms, 0.99)
        cells = f"median {median:.2f} ms", f"p99 {p99:.2f} ms", f"{len(times_ms):,} calls"
        rig.row(store, f"the handler {activity}", *cells)


def enqueue_times_ms(args: argparse.Namespace, url: str, activity: str) -> list[float]:
    app.configure({"url": url})
    pauses = random.Random(0)
    times_ms = []
    with rig.workers(url, args.workers, app, module="cpu.computing_work", queue="default"):
        compute.enqueue_many([(activity, args.seconds)] * args.workers)
        end = time.monotonic() + args.seconds
        while time.monotonic() < end:
            time.sleep(pauses.expovariate(1 / MEAN_PAUSE_S))
            began = time.perf_counter()
            app.enqueue("unserved", [rig.PAD], queue="unserved")
            times_ms.append(1000 * (time.perf_counter() - began))
        rig.wait_completed(app.store, args.workers)
    app.close()
    return times_ms


if __name__ == "__main__":
    rig.main(
        __doc__,
        measure,
        seconds=rig.Option(8.0, 0.3, "S", "how long each run lasts"),
        workers=rig.Option(1, 1, "N", "the number of computing workers"),
    )
