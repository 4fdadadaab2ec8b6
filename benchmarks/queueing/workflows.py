"""How long do a chain and a fan-out with a join take, beside Celery, and does the cost per step grow with the size?

A run lasts from building the graph to reading its last result, with two idle workers. Celery uses the same server as
its broker and result backend. It runs the chain and the first fan-out size, once for each pool type in --celery.
"""

import argparse
import os
import subprocess
import time
from collections.abc import Callable

from batchq import App
from peers import environments, systems
from support import rig

WORKERS = 2

app = App()


@app.job
def increment(n: int) -> int:
    return n + 1


@app.job
def total(parts: list[int]) -> int:
    return sum(parts)


def run(shape: str, size: int) -> float:
    began = time.perf_counter()
    with app.workflow() as flow:
        if shape == "chain":
            last = flow.add(increment, 0)
            for _ in range(size - 1):
                last = flow.add(increment, last)
        else:
            last = flow.add(total, [flow.add(increment, 0) for _ in range(size)])
    rig.wait_until(lambda: flow.progress().finished, "the workflow has ended")
    assert last.result() == size
    return time.perf_counter() - began


def run_celery(url: str, pool: str, cases: list[tuple[str, int]]) -> list[float]:
    python = environments.python("celery", systems.read("celery").packages)
    command = [str(python), "-m", "peers.celery_canvas", pool, str(WORKERS), *(f"{shape}:{n}" for shape, n in cases)]
    output = subprocess.check_output(command, cwd=rig.ROOT, env=os.environ | {"PEERS_URL": url})
    return list(map(float, output.split()))


def measure(args: argparse.Namespace, store: str, new_url: Callable[[], str]) -> None:
    cases, medians = [("chain", args.chain), *(("join", size) for size in args.steps)], []
    url = new_url()
    app.configure({"url": url})
    with app, rig.workers(url, WORKERS, app, module="queueing.workflows") as master:
        run("join", 10)

        def cpu_s() -> float:
            server = rig.redis_cpu_s(url) if store == "redis" else 0
            return time.process_time() + sum(map(rig.cpu_s, (master, *master.children()))) + server

        for shape, size in cases:
            before = cpu_s()
            medians.append(rig.middle(run(shape, size) for _ in range(args.repeat)))
            cost_us = (cpu_s() - before) / args.repeat / size * 1e6
            rig.row(store, f"{shape} of {size:,}", f"{medians[-1]:.3f} s", f"{cost_us:.0f} us of CPU per step")
    for pool in args.celery if store == "redis" and args.celery != ["none"] else ():
        times = run_celery(new_url(), pool, [case for case in cases[:2] for _ in range(args.repeat)])
        for n, (shape, size) in enumerate(cases[:2]):
            median = rig.middle(times[n * args.repeat : (n + 1) * args.repeat])
            ratio = f"{median / medians[n]:.1f} times batchq's time"
            rig.row(store, f"Celery ({pool}), {shape} of {size:,}", f"{median:.3f} s", ratio)


if __name__ == "__main__":
    rig.main(
        __doc__,
        measure,
        chain=rig.Option(100, 5, "N", "steps of the chain"),
        steps=rig.Option([10_000, 100_000], [20], "N", "sizes of the fan-out"),
        celery=rig.Option(["solo", "prefork"], ["none"], "POOL", "Celery pool types, or none"),
    )
