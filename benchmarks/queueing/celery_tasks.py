"""How fast do the same Celery tasks drain on batchq and on Celery's worker, and how fast is `delay`?

The tasks do nothing. Both systems use the same Redis and the same number of processes, and alternate within each
repetition. Celery runs its prefork pool with default settings. A drain is timed from the first tenth to the end.
The CPU time per task includes Redis, and depends less on the machine's other work than the rate does.
For `delay`, each system has a process of its own, and the two alternate in short blocks.
"""

import argparse
import os
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import cache
from importlib.metadata import version
from multiprocessing import get_context
from typing import NamedTuple

import psutil
from celery import Celery

from support import payloads, rig

SYSTEMS = ("celery", "batchq")
CASES = {
    "acks_late": {"acks_late": True, "ignore_result": True},
    "default": {"ignore_result": True},
    "default, with results": {},
}
#: The task and the argument of each measurement of `delay`.
CALLS = {
    "small": ("default", rig.PAD),
    "1.5 KB": ("default", payloads.order()),
    "small, with results": ("default, with results", rig.PAD),
}
CALLS_PER_BLOCK = 200


class Run(NamedTuple):
    per_second: float
    cpu_us: float


def timer(url: str, processes: list[psutil.Process]) -> Callable[[int], Run]:
    """Start timing. The returned function takes the number of tasks done since."""

    def cpu_s() -> float:
        return sum(map(rig.cpu_s, processes)) + rig.redis_cpu_s(url)

    cpu_before, began = cpu_s(), time.perf_counter()
    return lambda tasks: Run(tasks / (time.perf_counter() - began), (cpu_s() - cpu_before) / tasks * 1e6)


def noop(number: int, pad: object) -> None:
    pass


def create(url: str, system: str) -> Celery:
    made = Celery("benchmark", broker=url, backend=url, set_as_current=False)
    made.conf.broker_transport = "batchq.celery:Transport" if system == "batchq" else None
    for name, options in CASES.items():
        made.task(name=name, shared=False, **options)(noop)
    return made


cached_app = cache(create)


def send_block(url: str, system: str, call: str) -> Run:
    case, argument = CALLS[call]
    task = cached_app(url, system).tasks[case]
    task.delay(-1, argument)
    redis_before = rig.redis_cpu_s(url)
    cpu_before, began = time.process_time(), time.perf_counter()
    for number in range(CALLS_PER_BLOCK):
        task.delay(number, argument)
    seconds = time.perf_counter() - began
    cpu_s = time.process_time() - cpu_before + rig.redis_cpu_s(url) - redis_before
    return Run(CALLS_PER_BLOCK / seconds, cpu_s / CALLS_PER_BLOCK * 1e6)


def drain(producer: Celery, url: str, system: str, workers: int) -> Run:
    """Start workers on the filled queue."""
    command = {
        "celery": ["celery", "-q", "-A", "queueing.celery_tasks:app", "worker", "--without-mingle", "-c", str(workers)],
        "batchq": ["batchq", "start", "queueing.celery_tasks:app", "--log-level", "error", "-n", str(workers)],
    }[system]
    with producer.connection() as connection:

        def left() -> int:
            if system == "celery":
                return connection.default_channel.client.llen("celery")
            counts = connection.transport.sender.app.store.stats("celery").counts
            return counts["pending"] + counts["active"]

        total = left()
        environment = os.environ | {"BENCHMARK_URL": url, "BENCHMARK_SYSTEM": system, "PYTHONWARNINGS": "ignore"}
        process = subprocess.Popen(
            [sys.executable, "-m", *command], cwd=rig.ROOT, env=environment, stdout=subprocess.DEVNULL
        )
        try:
            rig.wait_until(lambda: left() <= total * 0.9, "the workers have started", look_s=0.02)
            parent = psutil.Process(process.pid)
            stop, remaining = timer(url, [parent, *parent.children(recursive=True)]), left()
            rig.wait_until(lambda: left() == 0, "the queue is empty", look_s=0.02)
            return stop(remaining)
        finally:
            process.terminate()
            process.wait()


def report(label: str, runs: dict[str, list[Run]]) -> None:
    for system in SYSTEMS:
        rates, cpu_us = zip(*runs[system], strict=True)
        rig.row("redis", label, system, rig.rate(rates), f"{statistics.median(cpu_us):,.0f} µs of CPU")
    pairs = list(zip(runs["batchq"], runs["celery"], strict=True))
    by_rate = statistics.median(ours.per_second / theirs.per_second for ours, theirs in pairs)
    by_cpu = statistics.median(theirs.cpu_us / ours.cpu_us for ours, theirs in pairs)
    rig.row("redis", label, "batchq / celery", f"{by_rate:.2f}x by rate", f"{by_cpu:.2f}x by CPU")


def measure_drain(args: argparse.Namespace, new_url: Callable[[], str]) -> None:
    for case in list(CASES)[: 1 if args.smoke else None]:
        runs: dict[str, list[Run]] = defaultdict(list)
        for _ in range(args.repeat):
            for system in SYSTEMS:
                url = new_url()
                with create(url, system) as producer:
                    for number in range(args.tasks):
                        producer.tasks[case].delay(number, rig.PAD)
                    runs[system].append(drain(producer, url, system, args.workers))
        report(f"drain, {case}", runs)


def measure_delay(args: argparse.Namespace, url: str) -> None:
    """In a shared process, batchq's signal receivers would slow down Celery's calls too."""
    spawn = get_context("spawn")
    with ProcessPoolExecutor(1, spawn) as theirs, ProcessPoolExecutor(1, spawn) as ours:
        for call in list(CALLS)[: 1 if args.smoke else None]:
            runs: dict[str, list[Run]] = defaultdict(list)
            for _ in range(args.blocks):
                for system, process in zip(SYSTEMS, (theirs, ours), strict=True):
                    runs[system].append(process.submit(send_block, url, system, call).result())
            report(f"delay, {call}", runs)


def measure(args: argparse.Namespace, store: str, new_url: Callable[[], str]) -> None:
    if store != "redis":
        return
    print(f"Celery {version('celery')}")
    if "drain" in args.ask:
        measure_drain(args, new_url)
    if "delay" in args.ask:
        measure_delay(args, new_url())


if __name__ == "__main__":
    rig.main(
        __doc__,
        measure,
        ask=rig.Option(["drain", "delay"], ["drain", "delay"], "WHAT", "the measurements to make"),
        tasks=rig.Option(10_000, 1500, "N", "tasks in each run"),
        blocks=rig.Option(15, 1, "N", f"blocks of {CALLS_PER_BLOCK} calls of delay"),
        workers=rig.Option(2, 1, "N", "worker processes"),
    )
elif "BENCHMARK_URL" in os.environ:
    app = create(os.environ["BENCHMARK_URL"], os.environ["BENCHMARK_SYSTEM"])
