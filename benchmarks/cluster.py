"""How evenly do six queues spread one handler over a Redis Cluster, and at what cost in Redis CPU time?

This is the recipe "Outgrowing one primary" of docs/scaling.md, on three primaries. The jobs are routed by account, and
with `sequences` each account is also a sequence. The runs with one queue and with six alternate on the same cluster.
"""

import argparse
import sys
import tempfile
import time
import zlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import rig
import work

sys.path.append(str(rig.HERE.parent))
from tests.support.topology import Cluster

QUEUES = [f"events.{number}" for number in range(6)]
KINDS = ("plain", "sequences")


class Load(NamedTuple):
    """The result of one run. The lists have an entry for each primary."""

    jobs: list[int]
    cpu_s: list[float]
    #: Jobs processed per second.
    rate: float


def cpu_s(cluster: Cluster) -> list[float]:
    return [rig.redis_cpu_s(node.url) for node in cluster.nodes]


def enqueue(args: argparse.Namespace, queues: Sequence[str], kind: str) -> None:
    def account(n: int, pad: str = "") -> str:
        return f"account-{n % args.accounts}"

    routed: dict[str, list[tuple[int, str]]] = {queue: [] for queue in queues}
    for n in range(args.jobs):
        routed[queues[zlib.crc32(account(n).encode()) % len(queues)]].append((n, rig.PAD))
    for queue, items in routed.items():
        work.event.options(queue=queue, sequence=account if kind == "sequences" else None).enqueue_many(items)


def run(args: argparse.Namespace, cluster: Cluster, queues: Sequence[str], kind: str) -> Load:
    """Enqueue the jobs while the queues are paused, and then process them. Exit unless each job ran once."""
    for node in cluster.nodes:
        node.client.flushall()
    with work.app as app, tempfile.NamedTemporaryFile(dir=args.folder) as out:
        app.configure(url=cluster.url, fallback=False)

        def completed() -> dict[str, int]:
            return {queue: app.store.stats(queue).totals["completed"] for queue in queues}

        for queue in queues:
            app.store.pause(queue)
        others = [f"--queue={queue}" for queue in queues[1:]]
        with rig.workers(cluster.url, args.workers, app, Path(out.name), queue=queues[0], args=others):
            before = cpu_s(cluster)
            enqueue(args, queues, kind)
            began = time.perf_counter()
            for queue in queues:
                app.store.resume(queue)
            # Watch the file, so that polling adds little to the CPU time of Redis.
            size = sum(len(b"%d\n" % n) for n in range(args.jobs))
            rig.wait_until(lambda: Path(out.name).stat().st_size >= size, "every job has run")
            rig.wait_until(lambda: sum(completed().values()) == args.jobs, "every job is completed")
            seconds = time.perf_counter() - began
            used = [after - earlier for after, earlier in zip(cpu_s(cluster), before, strict=True)]
        if sorted(map(int, out.read().split())) != list(range(args.jobs)):
            sys.exit("A job was lost or ran twice.")
        counts = completed()
    jobs = [sum(counts[queue] for queue in queues if cluster.owner(queue) is node) for node in cluster.nodes]
    return Load(jobs, used, args.jobs / seconds)


def shares(runs: Sequence[Sequence[float]]) -> str:
    """Format each primary's share of all runs."""
    totals = [sum(of_primary) for of_primary in zip(*runs, strict=True)]
    return " ".join(f"{total / sum(totals):>4.0%}" for total in totals)


def report(case: str, runs: Sequence[Load]) -> None:
    total_us = [1e6 * sum(load.cpu_s) / sum(load.jobs) for load in runs]
    busiest_us = [1e6 * max(load.cpu_s) / sum(load.jobs) for load in runs]
    rig.row(
        "redis",
        case,
        f"jobs {shares([load.jobs for load in runs])}",
        f"CPU {shares([load.cpu_s for load in runs])}",
        f"{rig.middle(total_us):.1f} µs a job ({min(total_us):.1f}-{max(total_us):.1f})",
        f"{rig.middle(busiest_us):.1f} µs on the busiest",
        rig.rate([load.rate for load in runs]),
    )


def measure(args: argparse.Namespace, store: str, new_url: Callable[[], str]) -> None:
    if store != "redis":
        return
    if unknown := set(args.kinds) - set(KINDS):
        sys.exit(f"Unknown kind {min(unknown)!r}. Use {' or '.join(KINDS)}.")
    cluster = Cluster(rig.version(new_url()).split()[0])
    try:
        for node in cluster.nodes:
            # This is the default. The tests use a short timeout, which makes the nodes exchange more messages.
            node.client.config_set("cluster-node-timeout", 15_000)
        print(f"Three primaries, {args.workers} workers, {args.jobs:,} jobs of {args.accounts:,} accounts")
        for kind in args.kinds:
            one, six = [], []
            for _ in range(args.repeat):
                one.append(run(args, cluster, QUEUES[:1], kind))
                six.append(run(args, cluster, QUEUES, kind))
            report(f"{kind}, 1 queue", one)
            report(f"{kind}, 6 queues", six)
    finally:
        cluster.stop()


if __name__ == "__main__":
    rig.main(
        __doc__,
        measure,
        jobs=rig.Option(20_000, 600, "N", "jobs in each run"),
        accounts=rig.Option(1000, 300, "N", "routing keys, which have equal numbers of jobs"),
        workers=rig.Option(2, 1, "N", "worker processes"),
        kinds=rig.Option(list(KINDS), list(KINDS), "KIND", "plain jobs, or a sequence for each account"),
    )
