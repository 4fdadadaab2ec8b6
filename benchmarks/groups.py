"""What do groups and sequences cost, and how long does a job wait behind another group's backlog?

Two workers drain no-op jobs. A variant's speed is the CPU time of plain jobs divided by its own, for the pool and the
server together. The variants alternate within each repetition.
"""

import argparse
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import rig
import work

WORKERS, PROBES = 2, 20
#: How long `work.note` sleeps before it records the time.
NOTE_MS = 5


def measure_cost(args: argparse.Namespace, store: str, new_url: Callable[[], str]) -> None:
    def drain(call: Any, jobs: int) -> tuple[float, float]:
        """Return the jobs per second, and the microseconds of CPU per job."""
        run = rig.drained(new_url(), work.app, call, jobs, WORKERS)
        return jobs / run.seconds, run.workers_us + run.redis_us

    for count in args.counts:
        calls = {"plain": work.noop.options()}
        for option in ("group", "sequence"):
            spread: dict[str, Any] = {option: lambda n, pad, count=count: n % count}
            calls[f"{count:,} {option}s"] = work.noop.options(**spread)
        runs = [{name: drain(call, max(args.jobs, count)) for name, call in calls.items()} for _ in range(args.repeat)]
        cpu_us = {name: rig.middle(run[name][1] for run in runs) for name in calls}
        for name in calls:
            cost = f"{cpu_us[name]:.0f} us of CPU per job, {cpu_us['plain'] / cpu_us[name]:.2f}x of plain"
            rig.row(store, name, rig.rate([run[name][0] for run in runs]), cost)


def measure_wait(backlog: int, store: str, url: str) -> None:
    waits_ms = []
    with work.app as app, tempfile.NamedTemporaryFile() as out:
        app.configure({"url": url})
        work.note.options(group="noisy").enqueue_many((n, "") for n in range(backlog))

        def ended_ns(number: int) -> list[int]:
            lines = Path(out.name).read_text().splitlines()
            return [int(line.split()[1]) for line in lines if line.startswith(f"{number} ")]

        with rig.workers(url, WORKERS, app, Path(out.name)):
            for number in range(-PROBES, 0):
                time.sleep(0.05)
                began_ns = time.time_ns()
                work.note.options(group="quiet").enqueue(number, "")
                rig.wait_until(lambda: bool(ended_ns(number)), "the quiet group's job has run")  # noqa: B023
                waits_ms.append((ended_ns(number)[0] - began_ns) / 1e6 - NOTE_MS)
    waits = f"median {rig.middle(waits_ms):.0f} ms, longest {max(waits_ms):.0f} ms"
    rig.row(store, f"start behind {backlog:,} jobs", waits, f"{PROBES} jobs")


def measure(args: argparse.Namespace, store: str, new_url: Callable[[], str]) -> None:
    measure_cost(args, store, new_url)
    measure_wait(args.backlog, store, new_url())


if __name__ == "__main__":
    rig.main(
        __doc__,
        measure,
        jobs=rig.Option(20_000, 200, "N", "jobs in each drain, or one per group if that is more"),
        counts=rig.Option([10, 1000, 100_000], [10], "N", "the numbers of groups and of sequences"),
        backlog=rig.Option(1_000_000, 1000, "N", "jobs of the noisy group"),
    )
