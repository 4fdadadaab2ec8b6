"""Is every committed event delivered, and no other, in order, while producers and pools are killed?

Four producers run transactions on PostgreSQL. Each transaction enqueues a webhook for one of 20 endpoints through the
transactional outbox, and one in ten rolls back. Two pools deliver them. At random points, a producer or a whole pool
is killed and replaced.

One endpoint refuses connections and one answers after two seconds, until the other 18 have all their events. Those 18
are timed, and compared with a run that has the same kills and 20 healthy endpoints. A smoke run leaves that one out.

A delivery that a kill interrupts is sent again, so an endpoint may get an event several times in a row. The script
fails if an event is missing, was not committed, arrives out of order, or was stored as more than one job.

Needs PostgreSQL's server programs, and the `test` and `test-apps` extras.
"""

import argparse
import multiprocessing
import os
import random
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import cache
from itertools import groupby
from pathlib import Path
from typing import Any, NamedTuple

from support import rig

sys.path.append(str(rig.ROOT.parent))
from tests.support import postgres
from tests.support.servers import die_with_parent

ENDPOINTS, PRODUCERS, POOLS = 20, 4, 2
#: The endpoints with these numbers are down and slow.
DOWN, SLOW = 0, 1
LATENCY_S, SLOW_S = 0.01, 2.0

_fork = multiprocessing.get_context("fork")
_servers = ExitStack()


class Run(NamedTuple):
    #: From the first transaction until the healthy endpoints had all their events.
    seconds: float
    committed: int
    #: Jobs that a process other than their producer stored. Only Redis counts them.
    relayed: int
    repeated: int


@cache
def work() -> Any:
    """Start the database, and import the app that uses it."""
    if (programs := postgres.find_programs()) is None:
        sys.exit("PostgreSQL's initdb is neither on PATH nor in /usr/lib/postgresql.")
    os.environ["BATCHQ__DATABASE"] = _servers.enter_context(postgres.serve(programs)).url
    from webhooks import outbox_work

    return outbox_work


def query(statement: Any) -> list[Any]:
    with work().engine.begin() as connection:
        result = connection.execute(statement)
        return result.all() if result.returns_rows else []


class Fleet:
    """The producers and the pools."""

    def __init__(self, url: str, endpoints: list[str], transactions: int) -> None:
        self._url = url
        self.progress = _fork.Value("q", 0, lock=False)
        self._arguments = (endpoints, transactions, self.progress)
        self.pools = [self._pool() for _ in range(POOLS)]
        self.producers: list[Any] = []

    def _pool(self) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-m", "batchq", "start", "-n", "1", "-c", "40", "--log-level", "error"]
        environment = os.environ | {"BATCHQ_URL": self._url}
        return subprocess.Popen(
            [*command, "webhooks.outbox_work:app"], cwd=rig.ROOT, env=environment, preexec_fn=die_with_parent
        )

    def add_producer(self) -> None:
        self.producers.append(_fork.Process(target=work().produce, args=self._arguments, daemon=True))
        self.producers[-1].start()

    def replace_producer(self, rng: random.Random) -> None:
        producer = self.producers.pop(rng.randrange(PRODUCERS))
        producer.kill()
        producer.join()
        self.add_producer()

    def replace_pool(self, rng: random.Random) -> None:
        pool = self.pools.pop(rng.randrange(POOLS))
        pool.kill()
        pool.wait()
        self.pools.append(self._pool())

    def has_finished(self) -> bool:
        assert not any(producer.exitcode for producer in self.producers), "a producer failed"
        return not any(producer.is_alive() for producer in self.producers)

    def close(self) -> None:
        for producer in self.producers:
            producer.kill()
        for pool in self.pools:
            pool.terminate()
        for pool in self.pools:
            pool.wait()


def run(args: argparse.Namespace, url: str, seed: int, *, has_bad_endpoints: bool) -> Run:
    app, rng = work().app, random.Random(seed)
    app.configure(url=url)
    work().metadata.drop_all(work().engine)
    work().metadata.create_all(work().engine)
    query(work().endpoints.insert().values([(endpoint, 0) for endpoint in range(ENDPOINTS)]))
    latencies_s = _fork.Array("d", [LATENCY_S] * ENDPOINTS, lock=False)
    if has_bad_endpoints:
        latencies_s[DOWN], latencies_s[SLOW] = -1, SLOW_S

    with ExitStack() as stack:
        stack.callback(app.close)
        log = Path(stack.enter_context(tempfile.NamedTemporaryFile()).name)
        sockets = [stack.enter_context(socket.socket()) for _ in range(ENDPOINTS)]
        for one in sockets:
            one.bind(("127.0.0.1", 0))
        receiver = _fork.Process(target=work().receive, args=(sockets, latencies_s, str(log)), daemon=True)
        receiver.start()
        stack.callback(receiver.kill)
        fleet = Fleet(url, [f"http://127.0.0.1:{one.getsockname()[1]}/" for one in sockets], args.transactions)
        stack.callback(fleet.close)
        rig.wait_until(lambda: len(app.store.leases("default").ends) >= POOLS, "the pools are up")

        began = time.monotonic()
        for _ in range(PRODUCERS):
            fleet.add_producer()
        kills = [fleet.replace_producer] * args.producer_kills + [fleet.replace_pool] * args.pool_kills
        rng.shuffle(kills)
        for point, kill in zip(sorted(rng.sample(range(1, args.transactions), len(kills))), kills, strict=True):
            rig.wait_until(lambda point=point: fleet.progress.value >= point or fleet.has_finished(), "the next kill")
            kill(rng)
        rig.wait_until(fleet.has_finished, "the producers have finished")

        def wait_for(endpoints: list[int]) -> float:
            """Return when the last event of these endpoints first arrived."""

            def times() -> list[float | None]:
                arrived = {event: at for _, event, at in reversed(read(log))}
                return [arrived.get(events[-1]) for one in endpoints if (events := committed()[one])]

            rig.wait_until(lambda: all(times()), "the last events have arrived", look_s=0.2)
            return max(filter(None, times()))

        seconds = wait_for([one for one in range(ENDPOINTS) if one not in (DOWN, SLOW)]) - began
        latencies_s[DOWN] = latencies_s[SLOW] = LATENCY_S
        wait_for([DOWN, SLOW])
        rig.wait_until(lambda: not query(work().table.select()), "the outbox is empty", look_s=0.1)
        rig.wait_until(lambda: not any(app.store.stats("default").counts.values()), "the queue is empty", look_s=0.1)
        return check(read(log), app.store.stats("default").totals, seconds)


def read(log: Path) -> list[tuple[int, str, float]]:
    lines = map(str.split, log.read_text().split("\n")[:-1])
    return [(int(endpoint), event, float(at)) for endpoint, event, at in lines]


def committed() -> list[list[str]]:
    """Return the events of each endpoint, in order."""
    events: list[list[str]] = [[] for _ in range(ENDPOINTS)]
    for endpoint, _, event in query(work().events.select().order_by("number")):
        events[endpoint].append(event)
    return events


def check(requests: list[tuple[int, str, float]], totals: dict[str, int], seconds: float) -> Run:
    expected = committed()
    for endpoint, events in enumerate(expected):
        received = [event for event, _ in groupby(event for at, event, _ in requests if at == endpoint)]
        assert not set(events) - set(received), f"endpoint {endpoint} misses events"
        assert not set(received) - set(events), f"endpoint {endpoint} got events that were not committed"
        assert received == events, f"endpoint {endpoint} got its events out of order"
    count = sum(map(len, expected))
    assert totals["enqueued"] == count, f"{totals['enqueued']} jobs were stored for {count} events"
    return Run(seconds, count, totals.get("forwarded", 0), len(requests) - count)


def measure(args: argparse.Namespace, store: str, new_url: Callable[[], str]) -> None:
    for seed in range(args.repeat):
        bad = run(args, new_url(), seed, has_bad_endpoints=True)
        kills = f"{args.producer_kills} producers and {args.pool_kills} pools killed"
        rig.row(store, f"{args.transactions:,} transactions", f"{bad.committed:,} committed", kills)
        relayed = [f"{bad.relayed} sent by another process"] if store == "redis" else []
        rig.row(store, "all stored once and in order", f"{bad.repeated} deliveries repeated", *relayed)
        if not args.smoke:
            ratio = bad.seconds / run(args, new_url(), seed, has_bad_endpoints=False).seconds
            rig.row(store, "the healthy endpoints", f"{bad.seconds:.1f} s", f"{ratio:.2f} x the time without bad ones")


if __name__ == "__main__":
    with _servers:
        rig.main(
            __doc__,
            measure,
            transactions=rig.Option(10_000, 200, "N", "transactions in each run"),
            producer_kills=rig.Option(200, 10, "N", "producers to kill in each run"),
            pool_kills=rig.Option(10, 1, "N", "pools to kill in each run"),
        )
