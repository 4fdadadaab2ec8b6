"""How long do healthy jobs wait in a queue that also has many parked jobs?

The other jobs have an unknown handler. Healthy jobs are sent one at a time, once each of those has been parked.
"""

import argparse
import time
from collections.abc import Callable

from support import rig, work


def waits_s(url: str, parked: int, seconds: float) -> list[float]:
    with work.app as app:
        app.configure({"url": url})
        app.call("missing").enqueue_many((n,) for n in range(parked))
        with rig.workers(url, 2, app):
            # This job is behind all the others.
            work.noop.enqueue(0, rig.PAD)
            rig.wait_completed(app.store, 1)
            waits: list[float] = []
            end = time.monotonic() + seconds
            while (began := time.monotonic()) < end:
                work.noop.enqueue(0, rig.PAD)
                rig.wait_completed(app.store, len(waits) + 2)
                waits.append(time.monotonic() - began)
                time.sleep(0.05)
    return waits


def measure(args: argparse.Namespace, store: str, new_url: Callable[[], str]) -> None:
    for parked in (0, args.jobs):
        waits = waits_s(new_url(), parked, args.seconds)
        figures = f"median {rig.middle(waits) * 1000:.0f} ms", f"longest {max(waits) * 1000:.0f} ms"
        rig.row(store, f"{parked:,} parked jobs", *figures)


if __name__ == "__main__":
    rig.main(
        __doc__,
        measure,
        jobs=rig.Option(100_000, 100, "N", "parked jobs"),
        seconds=rig.Option(30, 1, "S", "how long healthy jobs are sent"),
    )
