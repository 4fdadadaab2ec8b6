"""How does a pool compare with Celery and mayu when it has ten queues and Redis is 2 ms away?

Each system has its default settings. The jobs carry 1.5 KB, wait for 30 ms, and go to the queues in turn. A pool starts
on a backlog, which is timed without its first and last fifth. It then gets 50 jobs a second, and is then left idle.
Start latency includes the enqueue call, and leaves out the first fifth of those jobs. The CPU time is that of the pool
and Redis, without the producer and the proxy that adds the delay. Commands include those that scripts run.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import time
from array import array
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib.metadata import version
from typing import NamedTuple
from urllib.parse import urlsplit

import rig
from peers import environments, systems
from pools import compare, new_ledger, started

COMMANDS = {
    "celery": "celery -A deployment_work:app worker -c",
    "batchq": "batchq start deployment_work:app -n",
    "celery on batchq": "batchq start deployment_work:app -n",
    "mayu": "mayu worker deployment_work:app --processes",
}
#: Each job appends its start latency to the ledger, as a double.
BYTES_PER_JOB = 8


class Run(NamedTuple):
    backlog_per_second: float
    backlog_cpu_ms: float
    median_latency_ms: float
    high_latency_ms: float
    steady_cpu_ms: float
    idle_percent: float
    idle_commands: float


#: The label and the number format of each field of a run.
ROWS = (
    ("backlog, jobs per second", ",.1f"),
    ("backlog, CPU ms per job", ".2f"),
    ("arriving, median latency in ms", ".1f"),
    ("arriving, 95th percentile in ms", ".1f"),
    ("arriving, CPU ms per job", ".2f"),
    ("idle, % of a core", ".2f"),
    ("idle, commands per second", ".1f"),
)


@contextmanager
def delayed(url: str, round_trip_ms: float) -> Iterator[str]:
    """Provide a URL that reaches the same server through the proxy."""
    port = rig.free_port()
    command = [sys.executable, "delay.py", str(port), str(urlsplit(url).port), str(round_trip_ms)]
    with subprocess.Popen(command, cwd=rig.HERE) as proxy:
        try:
            rig.wait_until(lambda: rig.answers(port), "the proxy answers")
            yield f"redis://127.0.0.1:{port}/0"
        finally:
            proxy.terminate()


def run(args: argparse.Namespace, system: str, python: str, url: str) -> Run:
    with delayed(url, args.distance) as distant_url, new_ledger() as ledger:
        environment = os.environ | {
            "BENCHMARK_SYSTEM": system,
            "BENCHMARK_URL": distant_url,
            "BENCHMARK_LEDGER": str(ledger),
            "BENCHMARK_QUEUES": ",".join(f"q{number}" for number in range(args.queues)),
            "BENCHMARK_WAIT_S": str(args.wait / 1000),
            "BENCHMARK_RESULTS": str(args.results),
        }

        def send(jobs: int, gap_s: float, to: str) -> None:
            command = [python, "deployment_work.py", str(jobs), str(gap_s)]
            subprocess.run(command, cwd=rig.HERE, env=environment | {"BENCHMARK_URL": to}, check=True)

        def send_steadily() -> None:
            send(arriving, 1 / args.rate, distant_url)
            pool.wait_for(args.jobs + arriving)

        arriving = round(args.steady * args.rate)
        send(args.jobs, 0, url)
        command = [python, "-m", *COMMANDS[system].split(), str(args.workers)]
        with started(command, environment, url, ledger, BYTES_PER_JOB) as pool:
            pool.wait_for(args.jobs // 5)
            backlog = pool.usage_during(lambda: pool.wait_for(args.jobs * 4 // 5))
            pool.wait_for(args.jobs)
            steady = pool.usage_during(send_steadily)
            # The last acknowledgements are not part of the idle cost.
            time.sleep(args.idle / 10)
            idle = pool.usage_during(lambda: time.sleep(args.idle))
        latencies_s = array("d", ledger.read_bytes())[args.jobs + arriving // 5 :]
    return Run(
        backlog.jobs / backlog.seconds,
        1000 * backlog.cpu_s / max(1, backlog.jobs),
        1000 * rig.middle(latencies_s),
        1000 * rig.percentile(latencies_s, 0.95),
        1000 * steady.cpu_s / steady.jobs,
        100 * idle.cpu_s / idle.seconds,
        idle.commands / idle.seconds,
    )


def interpreters(peers: list[str]) -> dict[str, str]:
    """Return the Python of each system that can run here."""
    found = dict.fromkeys(("celery", "batchq", "celery on batchq"), sys.executable)
    if "mayu" in peers:
        packages = systems.read("mayu").packages
        try:
            found["mayu"] = str(environments.python("mayu", packages))
            print(packages[0])
        except environments.NotInstallable as error:
            print(f"mayu is left out: {error}")
    return found


def measure(args: argparse.Namespace, store: str, new_url: Callable[[], str]) -> None:
    if store != "redis":
        return
    print(f"Celery {version('celery')}")
    pythons = interpreters(args.peers)
    runs: dict[str, list[Run]] = defaultdict(list)
    for _ in range(args.repeat):
        for system, python in pythons.items():
            runs[system].append(run(args, system, python, new_url()))
    compare(runs, ROWS)


if __name__ == "__main__":
    rig.main(
        __doc__,
        measure,
        jobs=rig.Option(2000, 30, "N", "jobs in the backlog"),
        workers=rig.Option(8, 1, "N", "worker processes"),
        queues=rig.Option(10, 2, "N", "queues"),
        distance=rig.Option(2.0, 2.0, "MS", "the round trip to Redis"),
        wait=rig.Option(30.0, 30.0, "MS", "how long a job waits"),
        results=rig.Option(0, 0, "0|1", "whether Celery's tasks store results in Redis"),
        rate=rig.Option(50, 50, "N", "jobs that arrive in a second"),
        steady=rig.Option(10.0, 0.1, "SECONDS", "how long jobs arrive"),
        idle=rig.Option(20.0, 0.1, "SECONDS", "how long the pool is idle"),
        peers=rig.Option(["mayu"], [], "mayu", "also measure mayu, which needs Python 3.13"),
    )
