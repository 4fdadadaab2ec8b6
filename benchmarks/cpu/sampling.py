"""How much CPU time does a long job lose to the sampling of its place?

One job computes in Python, 20 calls deep, alone or beside 499 jobs that wait 10 calls deep. The sampler needs the GIL,
so the job loses the CPU time of the sampler's thread. That is given as a share of one core. Needs Linux.
"""

import argparse
import sys
from collections.abc import Callable

from cpu.sampling_work import app, compute, wait_in_coroutine, wait_on_thread
from support import rig

#: The threads of the computing job, and the handler of the others.
CASES = {
    "one job": (1, None),
    "one job with 4 threads": (4, None),
    "beside coroutines": (1, wait_in_coroutine),
    "beside threads": (1, wait_on_thread),
}


def measure(args: argparse.Namespace, store: str, new_url: Callable[[], str]) -> None:
    if sys.platform != "linux":
        rig.row(store, "skipped", "needs a thread's CPU clock")
        return
    for case, (threads, waiting) in CASES.items():
        app.configure({"url": (url := new_url())})
        jobs = args.jobs if waiting else 1
        if waiting:
            waiting.enqueue_many([()] * (jobs - 1))
        with rig.workers(url, 1, app, module="cpu.sampling_work", args=("--concurrency", str(jobs))):
            sampler_s, elapsed_s = compute.enqueue(args.seconds, threads).result(timeout=args.seconds + 120)
        app.close()
        rig.row(store, case, f"{100 * sampler_s / elapsed_s:.2f} % of a core", f"{jobs} at once")


if __name__ == "__main__":
    rig.main(
        __doc__,
        measure,
        seconds=rig.Option(15.0, 0.05, "S", "how long the job computes"),
        jobs=rig.Option(500, 3, "N", "the number of concurrent jobs"),
    )
