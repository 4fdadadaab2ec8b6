"""Do more workers than processors get less done than a few?

A pool of each size stands on a queue of its own, in one store. They take turns, in another order every round, while the
others are paused: so whatever the machine does meets all alike. The shares are of what the best of them got done in all
rounds.
"""

import argparse
import random
import statistics
import time
from collections.abc import Callable
from contextlib import ExitStack

import rig
import work


class Pool:
    """Workers that serve one queue, which is paused but for their turns."""

    def __init__(self, workers: int, stack: ExitStack, url: str) -> None:
        self.queue = f"by-{workers}"
        self.rates: list[float] = []
        self._call = work.noop.options(queue=self.queue)
        self._store = work.app.store
        self._store.pause(self.queue)
        stack.enter_context(rig.workers(url, workers, work.app, queue=self.queue))

    def _count(self, state: str) -> int:
        return int(self._store.stats(self.queue).counts[state])

    def _done(self) -> int:
        return int(self._store.stats(self.queue).totals["completed"])

    def take_turn(self, jobs: int, seconds: float) -> None:
        """Works for so long; before that, so many jobs are there."""
        self._call.enqueue_many((n, rig.PAD) for n in range(jobs - self._count("pending")))
        before, began = self._done(), time.perf_counter()
        self._store.resume(self.queue)
        time.sleep(seconds)
        self._store.pause(self.queue)
        # What is finished and not yet settled counts as well: the more workers, the more it is.
        rig.wait_until(lambda: not self._count("active"), "the workers rest", look_s=0.002)
        self.rates.append((self._done() - before) / (time.perf_counter() - began))
        if not self._count("pending"):
            raise RuntimeError(f"{self.queue}: nothing was left to do; more --jobs, or fewer --seconds")


def measure(args: argparse.Namespace, store: str, new_url: Callable[[], str]) -> None:
    url = new_url()
    work.app.configure({"url": url})
    with ExitStack() as stack:
        pools = {workers: Pool(workers, stack, url) for workers in args.workers}
        for _ in range(args.rounds + 1):
            for pool in random.sample(list(pools.values()), len(pools)):
                pool.take_turn(args.jobs, args.seconds)
    work.app.close()
    # The first turn is the one in which they get going.
    rates = {workers: pool.rates[1:] for workers, pool in pools.items()}
    best = max(rates.values(), key=sum)
    for workers, found in rates.items():
        # By rounds: the standard error of the mean share.
        shares = [100 * one / other for one, other in zip(found, best, strict=True)]
        error = statistics.stdev(shares) / len(shares) ** 0.5 if len(shares) > 1 else 0.0
        case = f"no-op jobs, {workers} worker{'s' * (workers > 1)}"
        rig.row(store, case, rig.rate(found), f"{100 * sum(found) / sum(best):.0f} % of the best, +- {error:.0f}")


if __name__ == "__main__":
    rig.main(
        __doc__,
        measure,
        jobs=rig.Option(400_000, 5_000, "N", "jobs that are there when a turn begins"),
        workers=rig.Option([1, 2, 3, 4, 8], [1, 2], "N", "numbers of workers"),
        rounds=rig.Option(20, 1, "N", "turns of each pool"),
        seconds=rig.Option(2.0, 0.05, "S", "of a turn"),
    )
