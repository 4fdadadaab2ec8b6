"""Does a pool or a job cost Redis more when there are many pools?

Real pools with `-n 1:2` serve one queue. The figures come from INFO, so commands include those inside scripts, and
bytes count both directions. Work arrives at ten units a second, except for the ticks of one schedule, which fall due
once a second. The cost of a unit is what the server spent meanwhile, less the cost of the same pools when idle. It
includes the enqueue.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from operations import fleet_work as work
from support import rig

MAX_WORKERS = 2


class Cost(NamedTuple):
    commands: float
    bytes: float
    cpu_us: float

    def less(self, other: Cost, times: float = 1) -> Cost:
        return Cost(*(mine - times * theirs for mine, theirs in zip(self, other, strict=True)))

    def per(self, count: float) -> Cost:
        return Cost(*(value / count for value in self))


class Fleet:
    """Measures one running fleet."""

    def __init__(self, url: str, out: Path, seconds: float) -> None:
        self._client: Any = rig.client(url)
        self._out = out
        self._seconds = seconds
        self.units = round(seconds * work.PER_SECOND)

    def ended(self) -> int:
        return self._out.stat().st_size

    def _total(self) -> Cost:
        info = self._client.info("stats", "cpu")
        size = info["total_net_input_bytes"] + info["total_net_output_bytes"]
        return Cost(info["total_commands_processed"], size, 1e6 * (info["used_cpu_user"] + info["used_cpu_sys"]))

    def wait(self) -> None:
        time.sleep(self._seconds)

    def per_second(self) -> Cost:
        before = self._total()
        self.wait()
        return self._total().less(before).per(self._seconds)

    def per_unit(self, action: Callable[[], None], idle: Cost) -> Cost:
        before, ended, began = self._total(), self.ended(), time.monotonic()
        action()
        spent = self._total().less(before).less(idle, time.monotonic() - began)
        return spent.per(self.ended() - ended)

    def feed(self, enqueue: Callable[[], object], pause_s: float) -> None:
        """Enqueue the units one by one, and wait until all have ended."""
        goal, began = self.ended() + self.units, time.monotonic()
        for number in range(self.units):
            time.sleep(max(0.0, began + number * pause_s - time.monotonic()))
            enqueue()
        rig.wait_until(lambda: self.ended() >= goal, "the work has ended")


@contextmanager
def running(
    url: str, pools: int, args: argparse.Namespace, size: str = f"1:{MAX_WORKERS}", **variables: str
) -> Iterator[Fleet]:
    work.app.configure({"url": url, "fallback": False, "enqueue_timeout": "30s"})
    command = [sys.executable, "-m", "batchq", "start", "-n", size, "--shutdown-timeout", "0.1s"]
    with tempfile.NamedTemporaryFile() as out, tempfile.TemporaryDirectory() as spool:
        environment = os.environ | {"BATCHQ_URL": url, "BATCHQ_SPOOL": spool, "BATCHQ__OUT": out.name} | variables
        start = partial(subprocess.Popen, cwd=rig.ROOT, env=environment, stderr=subprocess.DEVNULL)
        processes: list[subprocess.Popen[bytes]] = []
        try:
            for _ in range(pools):
                processes.append(start([*command, "operations.fleet_work:app"], stdin=subprocess.DEVNULL))
                rig.wait_until(
                    lambda: len(work.app.store.leases("default").ends) >= len(processes), "a pool is up", look_s=0.05
                )
            time.sleep(args.settle)
            yield Fleet(url, Path(out.name), args.seconds)
        finally:
            for process in processes:
                process.terminate()
            for process in processes:
                process.wait()
            work.app.close()


def submit_workflow() -> None:
    with work.app.workflow() as flow:
        flow.add(work.plain, flow.add(work.step, flow.add(work.step)))


def costs(new_url: Callable[[], str], pools: int, args: argparse.Namespace) -> Iterator[tuple[str, Cost]]:
    pause_s = 1 / work.PER_SECOND
    with running(new_url(), pools, args) as fleet:
        idle = fleet.per_second()
        yield "idle pool, a second", idle.per(pools)
        workloads = {
            "plain job": partial(fleet.feed, work.plain.enqueue, pause_s),
            "delayed job": partial(fleet.feed, partial(work.plain.enqueue_in, 1), pause_s),
            "job with one retry": partial(fleet.feed, work.retried.enqueue, pause_s),
            "job behind a rate": partial(fleet.feed, work.limited.enqueue, 0),
            "workflow of three jobs": partial(fleet.feed, submit_workflow, pause_s),
        }
        for name, action in workloads.items():
            yield name, fleet.per_unit(action, idle)
        workers = pools * MAX_WORKERS
        goal = fleet.ended() + workers
        work.occupy.enqueue_many([()] * (workers + 10))
        rig.wait_until(lambda: fleet.ended() >= goal, "all workers are busy")
        yield "busy pool, a second", fleet.per_second().per(pools)
    with running(new_url(), pools, args, BATCHQ__TICKS="1") as fleet:
        yield "tick", fleet.per_unit(fleet.wait, idle)


def measure(args: argparse.Namespace, new_url: Callable[[], str]) -> None:
    for pools in args.pools:
        for name, cost in costs(new_url, pools, args):
            cells = f"{cost.commands:,.0f} commands", f"{cost.bytes / 1000:,.1f} KB", f"{cost.cpu_us:,.0f} us of CPU"
            rig.row("redis", f"{pools:>2} pools: {name}", *cells)


if __name__ == "__main__":
    arguments = rig.begin(
        __doc__,
        pools=rig.Option([1, 10, 40], [2], "N", "the sizes of the fleet"),
        seconds=rig.Option(20.0, 2.0, "S", "how long each row is measured"),
        settle=rig.Option(3.0, 0.0, "S", "how long the pools idle first"),
    )
    arguments.store = ["redis"]
    with rig.stores(arguments) as wanted:
        measure(arguments, wanted["redis"])
