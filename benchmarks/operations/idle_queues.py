"""What does an idle pool of eight workers cost Redis, by the number of its queues?

The figures come from INFO, so commands include those inside scripts, and bytes count both directions.
A month has 30 days.
"""

import argparse
import time
from collections.abc import Callable

from operations import fleet_work as work
from operations.fleet import Cost, running
from support import rig

MONTH_S = 30 * 86_400


def show(label: str, cost: Cost) -> None:
    rig.row("redis", label, f"{cost.commands:.0f} commands a second", f"{cost.bytes * MONTH_S / 1e9:.0f} GB a month")


def measure(args: argparse.Namespace, store: str, new_url: Callable[[], str]) -> None:
    if store != "redis":
        return
    for count in args.queues:
        queues = ["default", *(f"q{number}" for number in range(1, count))]
        with running(new_url(), 1, args, size="8", BATCHQ_QUEUES=",".join(queues)) as pool:
            show(f"{count:>2} queues, empty", pool.per_second())
            for queue in queues:
                work.plain.options(queue=queue).enqueue_in("1d")
            time.sleep(args.settle)
            show(f"{count:>2} queues, a delayed job in each", pool.per_second())


if __name__ == "__main__":
    rig.main(
        __doc__,
        measure,
        queues=rig.Option([1, 10, 20], [2], "N", "the numbers of queues"),
        seconds=rig.Option(60.0, 0.1, "S", "how long each row is measured"),
        settle=rig.Option(20.0, 0.0, "S", "how long the pool idles first"),
    )
