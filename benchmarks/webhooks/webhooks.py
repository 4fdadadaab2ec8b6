"""How long do webhook deliveries take, and how much do a dead and a slow host delay the other hosts?

Ten hosts answer each POST after 50 ms, one in twenty with 503. Two workers make 100 deliveries at a time each. The
ideal time counts only the waiting: deliveries * (1 + errors) * latency / concurrency. The baseline is aiohttp without
a queue, with the same processes, concurrency and retry delay; its runs alternate with those of batchq. Only batchq
signs its requests, checks addresses, and has a limit and a circuit breaker per host.

Times run from the first delivery until 99.9% are done, which leaves out the last retries. CPU time is per delivery,
and includes the master for batchq.

The second case has 20 receivers, of which one is down and one answers after two seconds. The other 18 are timed with
and without them. Each receiver is a host with the default limits; on Redis, batchq also runs with all 20 on one host.
That host allows 200 deliveries at a time, and its receiver that is down answers 503.

The third case runs a plain `batchq start -n 2` with the defaults of `webhooks.register`. Two of 20 hosts never answer.
The rate of the other 18 is compared with their rate alone, and the target is 0.8.

In the fourth case, one worker runs 200 jobs at a time that only sleep, which shows the overhead of the queue alone.

Other queues run the first two cases with the same processes and concurrency; see peers/delivery.py.

The part "publish" runs that plain pool with look-ups. It compares the CPU time of published deliveries, including that
of Redis, with that of deliveries to a URL whose secrets come from a function. The target is 1.15. It then repeats the
third case with published deliveries.

The last case receives signed events of 2 KB from 20 senders. It compares the CPU time of the ingress with that of a
Starlette view that checks the same signature and calls Celery's `delay`. Only the ingress drops repeated events.
"""

import argparse
import asyncio
import multiprocessing
import os
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from types import ModuleType
from typing import Any, NamedTuple

import psutil

from peers import systems
from peers.delivery import CONCURRENCY, apost, session
from peers.environments import NotInstallable
from peers.trial import Failed, Trial
from support import rig
from webhooks import hooks, hooks_customers, hooks_plain, receiving

WORKERS, HOSTS, RECEIVERS = 2, 10, 20
PARTS = ["send", "publish", "receive"]
#: The concurrency of the worker whose jobs only sleep.
SLEEPERS = 200
LATENCY_S, SLOW_S, ERRORS = 0.05, 2.0, 0.05
#: A host that takes this long never answers during a run.
HANGING_S = 3600.0
#: Name -> the adapter and the key of its configuration.
PEERS = {
    "arq": ("arq", "deliver"),
    "taskiq": ("taskiq", "deliver"),
    "saq": ("saq", "deliver"),
    "celery-threads": ("celery", "deliver"),
    "celery-gevent": ("celery", "deliver_gevent"),
}
#: Another queue is stopped after this time.
PEER_TIMEOUT_S = 90.0


class Hosts(NamedTuple):
    """The URLs of the receiver."""

    good: list[str]
    slow: list[str]
    dead: list[str]
    #: Returns the number of deliveries that the good hosts have accepted.
    accepted: Callable[[], int]

    @property
    def all(self) -> list[str]:
        return [*self.dead, *self.slow, *self.good]

    def timed_count(self, jobs: int) -> int:
        """Return 99.9% of the deliveries that go to good hosts."""
        urls = self.all
        count = sum(urls[n % len(urls)] in self.good for n in range(jobs))
        return count - count // 1000


class Run(NamedTuple):
    seconds: float
    #: CPU time per delivery, of the senders and of Redis. 0 if it was not measured.
    cpu_us: float = 0.0
    redis_us: float = 0.0
    #: Attempts that were spent on dead hosts.
    wasted: int = 0


@contextmanager
def receiver(
    good: int,
    *,
    slow: int = 0,
    dead: int = 0,
    shared: bool = False,
    slow_s: float = SLOW_S,
    errors: float = ERRORS,
    latency_s: float = LATENCY_S,
    spread: float = 0.0,
) -> Iterator[Hosts]:
    sockets = [socket.create_server(("127.0.0.1", 0), backlog=512) for _ in range(1 if shared else good + slow)]
    context = multiprocessing.get_context("fork")
    latencies = [latency_s] * good + [slow_s] * slow + [None] * dead
    delivered = context.Array("Q", len(latencies), lock=False)
    process = context.Process(target=hooks.receive, args=(sockets, latencies, errors, delivered, spread), daemon=True)
    process.start()
    # A bound socket that does not listen reserves its port and refuses connections.
    closed = [socket.socket() for _ in range(dead)]
    for one in closed:
        one.bind(("127.0.0.1", 0))
    try:
        hosts = sockets * len(latencies) if shared else [*sockets, *closed]
        urls = [f"http://127.0.0.1:{one.getsockname()[1]}/{n}" for n, one in enumerate(hosts)]
        yield Hosts(urls[:good], urls[good : good + slow], urls[good + slow :], lambda: sum(delivered[:good]))
    finally:
        process.kill()
        process.join()
        for one in (*sockets, *closed):
            one.close()


def timed(
    hosts: Hosts,
    jobs: int,
    processes: Sequence[psutil.Process] = (),
    url: str = "",
    wait: Callable[[Callable[[], bool], str], Any] = rig.wait_until,
) -> Run:
    """Time the deliveries to good hosts. Those that arrive before the first look are extrapolated."""

    def clocks() -> tuple[float, float, float]:
        redis_s = rig.redis_cpu_s(url) if url.startswith("redis:") else 0.0
        return time.monotonic(), sum(map(rig.cpu_s, processes)), redis_s

    count = hosts.timed_count(jobs)
    wait(lambda: hosts.accepted() > 0, "the first delivery")
    began, before = clocks(), hosts.accepted()
    wait(lambda: hosts.accepted() >= count, f"{count} deliveries")
    seconds, cpu_s, redis_s = (
        (end - start) / max(1, count - before) for start, end in zip(began, clocks(), strict=True)
    )
    return Run(seconds * count, 1e6 * cpu_s, 1e6 * redis_s)


def run_batchq(new_url: Callable[[], str], limits: tuple[int, int], jobs: int, hosts: Hosts) -> Run:
    """`limits` are the concurrency per host and per endpoint."""
    url, urls = new_url(), hosts.all
    hooks.app.configure({"url": url})
    hooks.app.pause("default")
    hooks.deliver.enqueue_many((urls[n % len(urls)], {"n": n}) for n in range(jobs))
    os.environ["BATCHQ__PER_HOST"], os.environ["BATCHQ__PER_ENDPOINT"] = map(str, limits)
    with rig.workers(url, WORKERS, hooks.app, module="webhooks.hooks", args=["-c", str(CONCURRENCY)]) as master:
        pool = [master, *master.children()]
        hooks.app.resume("default")
        run = timed(hosts, jobs, pool, url)
        wasted = sum(job.attempt for job in hooks.app.jobs(limit=jobs) if job.args[0] in hosts.dead)
    hooks.app.close()
    return run._replace(wasted=wasted)


def run_plain_pool(url: str, jobs: int, hosts: Hosts) -> Run:
    def enqueue() -> None:
        hooks_plain.deliver.enqueue_many((urls[n % len(urls)], {"n": n}) for n in range(jobs))

    urls = hosts.all
    return time_plain_pool(hooks_plain, enqueue, url, jobs, hosts)


def run_with_look_ups(url: str, jobs: int, hosts: Hosts, *, is_published: bool = True) -> Run:
    def enqueue() -> None:
        for n in range(jobs):
            customer = n % len(urls)
            if is_published:
                deliver.publish(customer, {1: urls[customer]}, {"n": n}, event_id=n)
            else:
                deliver.enqueue(urls[customer], {"n": n}, event_id=n)

    deliver, urls = hooks_customers.deliver, hosts.all
    os.environ["BATCHQ__URLS"] = " ".join(urls)
    return time_plain_pool(hooks_customers, enqueue, url, jobs, hosts)


def time_plain_pool(module: ModuleType, enqueue: Callable[[], None], url: str, jobs: int, hosts: Hosts) -> Run:
    app = module.app
    app.configure({"url": url})
    app.pause("webhooks")
    enqueue()
    with rig.workers(url, WORKERS, app, module=module.__name__) as master:
        rig.wait_until(lambda: app.store.leases("webhooks").ends, "a worker serves the deliveries")
        pool = [master, *master.children()]
        app.resume("webhooks")
        run = timed(hosts, jobs, pool, url)
        # A stop would wait for the hanging requests.
        master.send_signal(signal.SIGQUIT)
    app.close()
    return run


def run_peer(args: argparse.Namespace, name: str, jobs: int, hosts: Hosts) -> Run:
    """Raises NotInstallable or Failed."""
    system, configuration = systems.read(PEERS[name][0]), PEERS[name][1]
    child = system.install_to_deliver()
    with Trial(system, child, configuration, server=args.server, folder=args.folder, hosts=hosts.all) as trial:
        trial.enqueue("many", jobs=jobs, kind="deliver")
        trial.start(WORKERS)
        return timed(hosts, jobs, wait=lambda true, what: trial.expect(true, what, PEER_TIMEOUT_S))


def run_aiohttp(jobs: int, hosts: Hosts) -> Run:
    """Deliver from a list in memory. As in a job queue, a retry waits and then joins the end."""
    context = multiprocessing.get_context("fork")
    barrier = context.Barrier(WORKERS)

    async def deliver(numbers: range) -> None:
        waiting: asyncio.Queue[int] = asyncio.Queue()
        for n in numbers:
            waiting.put_nowait(n)

        async def send() -> None:
            while True:
                n = await waiting.get()
                try:
                    await apost({"number": n, "url": hosts.good[n % len(hosts.good)]})
                except ValueError:
                    asyncio.get_running_loop().call_later(hooks.RETRY_S, waiting.put_nowait, n)

        async with session():
            barrier.wait()
            await asyncio.gather(*(send() for _ in range(CONCURRENCY)))

    senders = [
        context.Process(target=lambda n=n: asyncio.run(deliver(range(n, jobs, WORKERS))), daemon=True)
        for n in range(WORKERS)
    ]
    for sender in senders:
        sender.start()
    try:
        return timed(hosts, jobs, [psutil.Process(sender.pid) for sender in senders])
    finally:
        for sender in senders:
            sender.kill()
            sender.join()


def run_sleepers(url: str, jobs: int) -> Run:
    hooks.app.configure({"url": url})
    hooks.app.pause("default")
    hooks.waits.enqueue_many(() for _ in range(jobs))
    with rig.workers(url, 1, hooks.app, module="webhooks.hooks", args=["-c", str(SLEEPERS)]):
        began = time.monotonic()
        hooks.app.resume("default")
        rig.wait_completed(hooks.app.store, jobs)
        seconds = time.monotonic() - began
    hooks.app.close()
    return Run(seconds)


def against(run: Callable[[Hosts], Run], good: int = HOSTS, **others: Any) -> Run:
    """Run once against a new receiver."""
    with receiver(good, **others) as hosts:
        return run(hosts)


def median(runs: Sequence[Run]) -> Run:
    return Run._make(map(rig.middle, zip(*runs, strict=True)))


def duration(runs: Sequence[Run]) -> str:
    times = [run.seconds for run in runs]
    return f"{rig.middle(times):.2f} s" + (f"  ({min(times):.2f}-{max(times):.2f})" if len(runs) > 1 else "")


def report(store: str, case: str, runs: Sequence[Run], ideal_s: float, *more: str) -> None:
    run = median(runs)
    cpu = (
        [f"CPU {run.cpu_us:.0f} us" + (f", Redis {run.redis_us:.0f} us" if run.redis_us else "")] if run.cpu_us else []
    )
    rig.row(store, case, duration(runs), f"{ideal_s / run.seconds:.0%} of the ideal rate", *cpu, *more)


def report_bad_hosts(
    store: str, name: str, run: Callable[[int, Hosts], Run], jobs: int, repeat: int, *, shared: bool = False
) -> None:
    good = RECEIVERS - 2
    with_bad, without = partial(run, jobs), partial(run, jobs * good // RECEIVERS)
    pairs = [
        (against(with_bad, good, slow=1, dead=1, shared=shared), against(without, good, shared=shared))
        for _ in range(repeat)
    ]
    beside = [run for run, _ in pairs]
    cells = [
        duration(beside),
        f"{rig.middle(run.seconds / alone.seconds for run, alone in pairs):.2f} x the time without",
    ]
    if name == "batchq":
        cells.append(f"{median(beside).wasted:.0f} attempts on the one that is down")
    rig.row(store, f"{name}: 2 bad of {RECEIVERS} {'on one host' if shared else 'hosts'}", *cells)


def report_hanging_hosts(
    store: str, name: str, run_pool: Callable[..., Run], new_url: Callable[[], str], jobs: int, repeat: int
) -> None:
    hanging = RECEIVERS // 10
    good = RECEIVERS - hanging
    beside, shares = [], []
    for _ in range(repeat):
        # The default delay of a retry is longer than a run, so the good hosts never fail.
        run = against(partial(run_pool, new_url(), jobs), good, slow=hanging, slow_s=HANGING_S, errors=0)
        alone = against(partial(run_pool, new_url(), jobs * good // RECEIVERS), good, errors=0)
        beside.append(run)
        shares.append(alone.seconds / run.seconds)
    case = f"{name}: {hanging} of {RECEIVERS} hosts hang"
    rig.row(store, case, duration(beside), f"{rig.middle(shares):.2f} x the rate without")


def measure_sending(args: argparse.Namespace, store: str, new_url: Callable[[], str]) -> None:
    jobs = args.jobs
    ideal_s = jobs * (1 + ERRORS) * LATENCY_S / (WORKERS * CONCURRENCY)
    ours = partial(run_batchq, new_url, (WORKERS * CONCURRENCY // HOSTS,) * 2, jobs)
    pairs = [(against(partial(run_aiohttp, jobs)), against(ours)) for _ in range(args.repeat)]
    share = rig.middle(bare.seconds / run.seconds for bare, run in pairs)
    report(store, f"aiohttp alone: {jobs:,} deliveries", [bare for bare, _ in pairs], ideal_s)
    report(store, f"batchq: {jobs:,} deliveries", [run for _, run in pairs], ideal_s, f"{share:.0%} of aiohttp alone")
    report_bad_hosts(store, "batchq", partial(run_batchq, new_url, (20, 10)), jobs, args.repeat)
    if store == "redis":
        report_bad_hosts(store, "batchq", partial(run_batchq, new_url, (200, 10)), jobs, args.repeat, shared=True)
    report_hanging_hosts(store, "batchq -n 2", run_plain_pool, new_url, jobs, args.repeat)
    report(store, "batchq: jobs that only sleep", [run_sleepers(new_url(), jobs)], jobs * hooks.CALL_S / SLEEPERS)
    for name in args.peers if store == "redis" else ():
        theirs = partial(run_peer, args, name)
        try:
            report(store, f"{name}: {jobs:,} deliveries", [against(partial(theirs, jobs))], ideal_s)
            report_bad_hosts(store, name, theirs, jobs, 1)
        except (Failed, NotInstallable, TimeoutError) as error:
            print(f"LEFT OUT: {name}: {error}", file=sys.stderr, flush=True)


def measure_publishing(args: argparse.Namespace, store: str, new_url: Callable[[], str]) -> None:
    def cpu_us(*, is_published: bool) -> float:
        run = against(partial(run_with_look_ups, new_url(), args.jobs, is_published=is_published), RECEIVERS, errors=0)
        return run.cpu_us + run.redis_us

    pairs = [(cpu_us(is_published=False), cpu_us(is_published=True)) for _ in range(args.repeat)]
    # A smoke run can be too short for the CPU clock.
    ratio = rig.middle(published / max(to_url, 1) for to_url, published in pairs)
    to_url_us, published_us = map(rig.middle, zip(*pairs, strict=True))
    rig.row(store, "to a URL, with a secrets function", f"CPU {to_url_us:.0f} us")
    rig.row(store, "published", f"CPU {published_us:.0f} us", f"{ratio:.2f} x the CPU time to a URL")
    report_hanging_hosts(store, "published", run_with_look_ups, new_url, args.jobs, args.repeat)


def measure(args: argparse.Namespace, store: str, new_url: Callable[[], str]) -> None:
    if "send" in args.parts:
        measure_sending(args, store, new_url)
    if "publish" in args.parts:
        measure_publishing(args, store, new_url)
    if "receive" in args.parts and store == "redis":
        receiving.measure(args, new_url)


if __name__ == "__main__":
    rig.main(
        __doc__,
        measure,
        jobs=rig.Option(10_000, 200, "N", "deliveries or events in each case"),
        parts=rig.Option(PARTS, PARTS, "NAME", "the parts to measure"),
        peers=rig.Option(list(PEERS), [], "NAME", "other queues to run, once each; none in a smoke run"),
    )
