"""How many durable steps does one worker save per second, compared with checkpoints?

Each job has ten empty steps. The variants alternate within each repetition. CPU time is that of the pool and Redis.
"""

import argparse
import statistics
from collections.abc import Callable

import rig
import work

VARIANTS = {"checkpoints": work.checkpoints, "steps": work.steps, "async steps": work.async_steps}


def measure(args: argparse.Namespace, store: str, new_url: Callable[[], str]) -> None:
    runs: dict[str, list[rig.Drained]] = {name: [] for name in VARIANTS}
    for _ in range(args.repeat):
        for name, handler in VARIANTS.items():
            runs[name].append(rig.drained(new_url(), work.app, handler, args.jobs, 1))
    cpu_us = {name: statistics.median(run.workers_us + run.redis_us for run in some) for name, some in runs.items()}
    for name, some in runs.items():
        rates = rig.rate([args.jobs * work.STEPS / run.seconds for run in some])
        ratio = cpu_us[name] / cpu_us["checkpoints"]
        rig.row(store, name, rates, f"{cpu_us[name] / work.STEPS:.0f} us of CPU, {ratio:.2f}x of a checkpoint")


if __name__ == "__main__":
    rig.main(__doc__, measure, jobs=rig.Option(2000, 20, "N", "jobs of a run"))
