"""How much CPU time does a signed webhook take, compared with a sender made of BlitzQ and aiohttp?

Each system works off a backlog of events of 1 KB, which were enqueued one at a time while its workers were frozen. The
time is that of the producer, all worker processes and Redis, less what they use while idle. The systems alternate, and
a ratio is the median of those of each pair. batchq runs as `start -n 2` with the defaults of `webhooks.register`, and
without uvloop. BlitzQ has one process with uvloop, and no limits, circuits, history or check of addresses.

batchq sends 10 deliveries at a time to one endpoint. If the answers are slow, BlitzQ has the same limit, because a
process that wakes for each answer uses more CPU time than one that finds many waiting. Otherwise it sends 200.

The last rows have the caller's CPU time for each event of `publish` and `publish_many`.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import psutil

from batchq import App
from batchq.webhooks import register
from peers import environments, hook_events, systems
from support import rig
from webhooks.webhooks import receiver

#: How long the idle processes are measured, for a run of this many deliveries or more.
IDLE_S, IDLE_FROM = 1.0, 100
#: BlitzQ's requests at a time. The second is the default of `endpoint_limit`.
AT_A_TIME, AT_A_TIME_IF_SLOW = 200, 10


class Case(NamedTuple):
    hosts: int
    has_look_up: bool = False
    latency_s: float = 0.0
    #: Each answer takes up to this share more or less time.
    spread: float = 0.0


CASES = {
    "200 hosts": Case(200),
    "publish, SQLite": Case(200, has_look_up=True),
    "one host": Case(1),
    "one host, 200 ms": Case(1, latency_s=0.2),
    "one host, 100-300 ms": Case(1, latency_s=0.2, spread=0.5),
}


class System(NamedTuple):
    producer: list[str]
    pool: list[str]


class Cost(NamedTuple):
    """The figures for one delivery."""

    cpu_us: float
    commands: float


OURS = System(
    [sys.executable, "-m", "webhooks.hooks_compared"],
    [sys.executable, "-m", "batchq", "start", "-n", "2", "--log-level", "error", "webhooks.hooks_compared:app"],
)


def blitzq(case: Case) -> System:
    """Install it if necessary."""
    packages = (*systems.read("blitzq").packages, "aiohttp", "orjson", "standardwebhooks")
    python = environments.python("blitzq-delivers", packages)
    worker = [str(python.with_name("blitzq")), "worker", "peers.hooks_blitzq:app"]
    at_a_time = AT_A_TIME_IF_SLOW if case.latency_s else AT_A_TIME
    return System([str(python), "-m", "peers.hooks_blitzq"], [*worker, "-c", str(at_a_time), "--log-level", "ERROR"])


@contextmanager
def running(command: list[str], environment: dict[str, str]) -> Iterator[psutil.Process]:
    process = psutil.Popen(command, cwd=rig.ROOT, env=environment, stdout=subprocess.DEVNULL)
    try:
        yield process
    finally:
        for one in (process, *process.children(recursive=True)):
            one.kill()
        process.wait()


def run(system: System, case: Case, url: str, jobs: int) -> Cost:
    def enqueue(count: int) -> float:
        command = [*system.producer, str(count)]
        return float(subprocess.check_output(command, cwd=rig.ROOT, env=environment))

    def used_s() -> float:
        return sum(map(rig.cpu_s, pool)) + rig.redis_cpu_s(url)

    def commands() -> int:
        return int(rig.client(url).info("stats")["total_commands_processed"])

    with (
        receiver(case.hosts, errors=0, latency_s=case.latency_s, spread=case.spread) as hosts,
        tempfile.TemporaryDirectory() as folder,
    ):
        hook_events.create_table(f"{folder}/table", hosts.good)
        environment = os.environ | {"BATCHQ_URL": url, "BATCHQ_UVLOOP": "0", "PYTHONPATH": str(rig.ROOT)}
        environment |= {"BATCHQ__TABLE": f"{folder}/table", "BATCHQ__LOOK_UP": str(int(case.has_look_up))}
        with running(system.pool, environment) as master:
            # These deliveries open the connections.
            warm = min(jobs, max(case.hosts, 20))
            enqueue(warm)
            rig.wait_until(lambda: hosts.accepted() >= warm, "the first deliveries")
            pool = [master, *master.children(recursive=True)]
            before_s, commands_before = used_s(), commands()
            for process in pool:
                process.suspend()
            producer_s = enqueue(jobs)
            for process in reversed(pool):
                process.resume()
            began = time.monotonic()
            rig.wait_until(lambda: hosts.accepted() >= warm + jobs, f"{jobs} deliveries", look_s=0.05)
            # The last deliveries are acknowledged meanwhile.
            time.sleep(0.1)
            seconds, after_s, command_count = time.monotonic() - began, used_s(), commands() - commands_before
            idle_s = 0.0
            if jobs >= IDLE_FROM:
                time.sleep(IDLE_S)
                idle_s = (used_s() - after_s) * seconds / IDLE_S
    return Cost(1e6 * (producer_s + after_s - before_s - idle_s) / jobs, command_count / jobs)


def compare(args: argparse.Namespace, new_url: Callable[[], str]) -> None:
    for name in args.cases:
        case = CASES[name]
        rival = None if args.smoke else blitzq(case)
        # Only 50 such deliveries end in a second.
        jobs = args.jobs // 5 if case.latency_s else args.jobs
        ours, ratios = [], []
        for _ in range(args.repeat):
            ours.append(run(OURS, case, new_url(), jobs))
            if rival is not None:
                ratios.append(ours[-1].cpu_us / run(rival, case, new_url(), jobs).cpu_us)
        cpu_us, commands = map(rig.middle, zip(*ours, strict=True))
        cells = [f"CPU {cpu_us:.0f} us, {commands:.0f} commands"]
        if ratios:
            cells.append(f"{rig.middle(ratios):.2f} x BlitzQ  ({min(ratios):.2f}-{max(ratios):.2f})")
        rig.row("redis", name, *cells)


def measure_publishing(args: argparse.Namespace, store: str, url: str) -> None:
    def cpu_us(publish: Callable[[list[dict[str, Any]]], object]) -> float:
        urls = {1: "http://127.0.0.1/never-sent"}
        events = [
            {"customer": n % hook_events.CUSTOMERS, "urls": urls, "body": {"id": n}, "event_id": next(ids)}
            for n in range(args.jobs)
        ]
        began = time.process_time()
        publish(events)
        return 1e6 * (time.process_time() - began) / args.jobs

    def in_loop(events: list[dict[str, Any]]) -> None:
        for event in events:
            deliver.publish(**event)

    def in_session(events: list[dict[str, Any]]) -> None:
        from sqlalchemy.orm import Session

        with Session() as session:
            deliver.publish_many(events, session=session)
            session.commit()

    app, ids = App(url), iter(range(sys.maxsize))
    deliver = register(app, endpoints=lambda customer, endpoint_id: None)
    ways = {"publish in a loop": in_loop, "publish_many": deliver.publish_many}
    if not args.smoke:
        # SQLAlchemy is optional, and its import must not be measured.
        in_session([])
        ways["publish_many with a session"] = in_session
    for name, publish in ways.items():
        rig.row(store, name, f"CPU {rig.middle(cpu_us(publish) for _ in range(args.repeat)):.0f} us, in the caller")
    app.close()


def measure(args: argparse.Namespace, store: str, new_url: Callable[[], str]) -> None:
    if store == "redis":
        compare(args, new_url)
    measure_publishing(args, store, new_url())


if __name__ == "__main__":
    rig.main(
        __doc__,
        measure,
        jobs=rig.Option(2_000, 20, "N", "deliveries in each case, or a fifth of them if answers are slow"),
        cases=rig.Option(list(CASES), ["publish, SQLite"], "NAME", "the cases to compare"),
    )
