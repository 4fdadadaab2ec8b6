"""How does a pool compare with Celery and mayu when it has ten queues and Redis is 2 ms away?

Each system has its default settings, and serves only these queues. The jobs carry 1.5 KB and wait for 30 ms, so eight
workers can run at most 267 a second. A pool starts on a backlog, which is timed without its first and last fifth. It
then gets 50 and 187 jobs a second, which are 19% and 70% of that capacity, and is then left idle. These jobs arrive at
random times and in random queues, which are the same for every system. A system that cannot keep up with a rate has
waits that grow with --steady.

A job's wait lasts from the start of its enqueue call to the start of its handler, and the first fifth of each rate's
jobs is left out. The CPU time is that of the pool and Redis, without the producer and the proxy that adds the delay.
Commands include those that scripts run.
"""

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

from peers import environments, systems
from queueing.pools import compare, new_ledger, started
from support import rig

#: Without -q, a batchq pool also serves the queue `default`.
COMMANDS = {
    "celery": "celery -A queueing.deployment_work:app worker -c",
    "batchq": "batchq start queueing.deployment_work:app -q {queues} -n",
    "celery on batchq": "batchq start queueing.deployment_work:app -q {queues} -n",
    "mayu": "mayu worker queueing.deployment_work:app --processes",
}
#: Each job appends its wait to the ledger, as a double.
BYTES_PER_JOB = 8


class Contender(NamedTuple):
    #: A key of COMMANDS.
    system: str
    python: str


#: A run's figures, by their label and number format.
Figures = dict[tuple[str, str], float]


@contextmanager
def delayed(url: str, round_trip_ms: float) -> Iterator[str]:
    """Provide a URL that reaches the same server through the proxy."""
    port = rig.free_port()
    command = [sys.executable, "-m", "queueing.delay", str(port), str(urlsplit(url).port), str(round_trip_ms)]
    with subprocess.Popen(command, cwd=rig.ROOT) as proxy:
        try:
            rig.wait_until(lambda: rig.answers(port), "the proxy answers")
            yield f"redis://127.0.0.1:{port}/0"
        finally:
            proxy.terminate()


def run(args: argparse.Namespace, system: str, python: str, url: str) -> Figures:
    queues = ",".join(f"q{number}" for number in range(args.queues))
    with delayed(url, args.distance) as distant_url, new_ledger() as ledger:
        environment = os.environ | {
            "BENCHMARK_SYSTEM": system,
            "BENCHMARK_URL": distant_url,
            "BENCHMARK_LEDGER": str(ledger),
            "BENCHMARK_QUEUES": queues,
            "BENCHMARK_WAIT_S": str(args.wait / 1000),
            "BENCHMARK_RESULTS": str(args.results),
        }

        def send(jobs: int, gap_s: float, to: str) -> None:
            command = [python, "-m", "queueing.deployment_work", str(jobs), str(gap_s)]
            subprocess.run(command, cwd=rig.ROOT, env=environment | {"BENCHMARK_URL": to}, check=True)

        def measure_arrivals(rate: int) -> Figures:
            earlier = pool.finished_jobs()
            jobs = max(1, round(args.steady * rate))

            def send_and_wait() -> None:
                send(jobs, 1 / rate, distant_url)
                pool.wait_for(earlier + jobs)

            usage = pool.usage_during(send_and_wait)
            waits_s = array("d", ledger.read_bytes())[earlier + jobs // 5 :]
            return {
                (f"{rate} a second, median wait in ms", ",.1f"): 1000 * rig.middle(waits_s),
                (f"{rate} a second, p99 wait in ms", ",.1f"): 1000 * rig.percentile(waits_s, 0.99),
                (f"{rate} a second, CPU ms per job", ".2f"): 1000 * usage.cpu_s / usage.jobs,
            }

        send(args.jobs, 0, url)
        command = [python, "-m", *COMMANDS[system].format(queues=queues).split(), str(args.workers)]
        with started(command, environment, url, ledger, BYTES_PER_JOB) as pool:
            pool.wait_for(args.jobs // 5)
            backlog = pool.usage_during(lambda: pool.wait_for(args.jobs * 4 // 5))
            figures = {
                ("backlog, jobs per second", ",.1f"): backlog.jobs / backlog.seconds,
                ("backlog, CPU ms per job", ".2f"): 1000 * backlog.cpu_s / max(1, backlog.jobs),
            }
            pool.wait_for(args.jobs)
            for rate in args.rate:
                figures |= measure_arrivals(rate)
            # The last acknowledgements are not part of the idle cost.
            time.sleep(args.idle / 10)
            idle = pool.usage_during(lambda: time.sleep(args.idle))
    figures["idle, % of a core", ".2f"] = 100 * idle.cpu_s / idle.seconds
    figures["idle, commands per second", ".1f"] = idle.commands / idle.seconds
    return figures


def contenders(peers: list[str], baseline: str) -> dict[str, Contender]:
    """Return the systems that can run here, by their names in the results."""
    found = {system: Contender(system, sys.executable) for system in ("celery", "batchq", "celery on batchq")}
    if baseline:
        python = os.path.abspath(baseline)
        command = [python, "-c", "import batchq; print(batchq.__version__)"]
        release = subprocess.check_output(command, cwd=rig.ROOT, text=True).strip()
        found[f"batchq {release}"] = Contender("batchq", python)
    if "mayu" in peers:
        packages = systems.read("mayu").packages
        try:
            found["mayu"] = Contender("mayu", str(environments.python("mayu", packages)))
            print(packages[0])
        except environments.NotInstallable as error:
            print(f"mayu is left out: {error}")
    return found


def measure(args: argparse.Namespace, store: str, new_url: Callable[[], str]) -> None:
    if store != "redis":
        return
    print(f"Celery {version('celery')}")
    compared = contenders(args.peers, args.baseline)
    runs: dict[str, list[list[float]]] = defaultdict(list)
    order = list(compared.items())
    for _ in range(args.repeat):
        for name, (system, python) in order:
            figures = run(args, system, python, new_url())
            runs[name].append(list(figures.values()))
        # No system is always the first, or always follows the same one.
        order.reverse()
    compare(runs, list(figures))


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
        rate=rig.Option([50, 187], [50], "N", "jobs that arrive in a second, on average"),
        steady=rig.Option(10.0, 0.1, "SECONDS", "how long jobs arrive at each rate"),
        idle=rig.Option(20.0, 0.1, "SECONDS", "how long the pool is idle"),
        baseline=rig.Option("", "", "PYTHON", "also measure the batchq that this interpreter has"),
        peers=rig.Option(["mayu"], [], "mayu", "also measure mayu"),
    )
