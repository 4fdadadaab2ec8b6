"""What does `batchq start -n 8` cost beside `celery worker -c 8`, with default settings and logging?

The jobs store no result, and only append a byte to a file, by which they are counted. Each pool starts on a backlog,
which is timed from its first fifth to its end. It then gets 50 jobs a second, and is then left idle. The CPU time is
that of the pool and Redis. Memory is measured last, as the pool's PSS on Linux and its RSS elsewhere.
"""

import argparse
import os
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib.metadata import version
from typing import NamedTuple

import defaults_work
import pools
import rig

COMMANDS = {
    "celery": "celery -A defaults_work:app worker -c",
    "batchq": "batchq start defaults_work:app -n",
    "celery on batchq": "batchq start defaults_work:app -n",
}
STEADY_PER_SECOND = 50
#: The backlog of native jobs is this many times larger, so that it lasts about as long.
NATIVE_FACTOR = 20


class Run(NamedTuple):
    backlog_per_second: float
    backlog_per_cpu_second: float
    steady_per_cpu_second: float
    idle_percent: float
    memory_mib: float


#: The label and the number format of each field of a run.
ROWS = (
    ("backlog, jobs per second", ",.0f"),
    ("backlog, jobs per CPU-second", ",.0f"),
    (f"{STEADY_PER_SECOND} a second, jobs per CPU-second", ",.0f"),
    ("idle, % of a core", ".2f"),
    ("memory, MiB", ".0f"),
)


@contextmanager
def started(system: str, url: str, workers: int) -> Iterator[pools.Pool]:
    with pools.new_ledger() as ledger:
        environment = os.environ | {"BENCHMARK_URL": url, "BENCHMARK_SYSTEM": system, "BENCHMARK_LEDGER": str(ledger)}
        command = [sys.executable, "-m", *COMMANDS[system].split(), str(workers)]
        with pools.started(command, environment, url, ledger) as pool:
            yield pool


def run(args: argparse.Namespace, system: str, url: str) -> Run:
    app, handler = defaults_work.create(system, url)
    if system == "batchq":
        send = handler.enqueue
        backlog_jobs = args.tasks * NATIVE_FACTOR
        handler.enqueue_many((number, rig.PAD) for number in range(backlog_jobs))
    else:
        send = handler.delay
        backlog_jobs = args.tasks
        for number in range(backlog_jobs):
            send(number, rig.PAD)

    def send_steadily() -> None:
        jobs = round(args.steady * STEADY_PER_SECOND)
        began = time.monotonic()
        for number in range(jobs):
            time.sleep(max(0, began + number / STEADY_PER_SECOND - time.monotonic()))
            send(number, rig.PAD)
        pool.wait_for(backlog_jobs + jobs)

    with started(system, url, args.workers) as pool:
        pool.wait_for(backlog_jobs // 5)
        backlog = pool.usage_during(lambda: pool.wait_for(backlog_jobs))
        # The last acknowledgements belong to neither of the next measurements.
        time.sleep(args.idle / 10)
        steady = pool.usage_during(send_steadily)
        time.sleep(args.idle / 10)
        idle = pool.usage_during(lambda: time.sleep(args.idle))
        memory_mib = pool.memory_mib()
    app.close()
    return Run(
        backlog.jobs / backlog.seconds,
        backlog.jobs / backlog.cpu_s,
        steady.jobs / steady.cpu_s,
        100 * idle.cpu_s / idle.seconds,
        memory_mib,
    )


def measure(args: argparse.Namespace, store: str, new_url: Callable[[], str]) -> None:
    if store != "redis":
        return
    print(f"Celery {version('celery')}")
    runs: dict[str, list[Run]] = defaultdict(list)
    for _ in range(args.repeat):
        for system in COMMANDS:
            runs[system].append(run(args, system, new_url()))
    pools.compare(runs, ROWS)


if __name__ == "__main__":
    rig.main(
        __doc__,
        measure,
        tasks=rig.Option(5000, 200, "N", "Celery tasks in the backlog"),
        workers=rig.Option(8, 1, "N", "worker processes"),
        steady=rig.Option(5.0, 0.1, "SECONDS", f"how long {STEADY_PER_SECOND} jobs a second arrive"),
        idle=rig.Option(10.0, 0.1, "SECONDS", "how long the pool is idle"),
    )
