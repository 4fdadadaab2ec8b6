"""What runs in the environment of the system measured: `python -m peers.child SYSTEM fleet|enqueue|work|versions ...`.

Prints one line of JSON. Standard library and the system's adapter only.
"""

import argparse
import asyncio
import csv
import gc
import importlib
import importlib.metadata
import importlib.util
import inspect
import json
import random
import re
import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any

from peers.job import payload
from support.payloads import PAYLOADS

#: Jobs handed over at a time in bulk.
STEP = 1000


def rows_of(path: Path) -> Iterator[dict[str, Any]]:
    """A job for each row of a CSV file with a header."""
    with path.open(newline="") as file:
        for row in csv.DictReader(file):
            yield {"kind": "noop", **row}


async def enqueue(producer: Any, args: argparse.Namespace) -> dict[str, Any]:
    """Sends jobs for `--seconds`, at most `--jobs`; answers how many, and how long it took."""
    is_async = inspect.iscoroutinefunction(producer.one)
    rng = random.Random(1)
    rows = rows_of(args.file) if args.mode == "csv" else iter(())
    # Generating an event takes longer than enqueueing it, so each step uses the same ones.
    events = list(map(PAYLOADS[args.payload], range(STEP))) if args.payload else []
    sent = 0

    async def one(delay_s: float | None = None, at_ns: int = 0) -> None:
        answer = producer.one(payload(sent, args.kind, at_ns), delay_s)
        if is_async:
            await answer

    # The first collection of what imports have left takes milliseconds, and would fall on a job by chance.
    gc.collect()
    began = time.perf_counter()
    until = began + args.seconds
    while sent < args.jobs and time.perf_counter() < until:
        match args.mode:
            case "many":
                step = [payload(number, args.kind) for number in range(sent, min(sent + STEP, args.jobs))]
                for job, event in zip(step, events, strict=False):
                    job["event"] = event
                answer = producer.many(step)
                if is_async:
                    await answer
                sent += len(step)
            case "csv":
                step = list(islice(rows, STEP))
                answer = producer.many(step)
                if is_async:
                    await answer
                sent += len(step)
                if len(step) < STEP:
                    break
            case "paced":
                pause = rng.uniform(0.005, 0.02)
                await asyncio.sleep(pause) if is_async else time.sleep(pause)
                await one(at_ns=time.time_ns())
                sent += 1
            case "delayed":
                delay_s = rng.randint(200, 1200) / 1000
                await one(delay_s, time.time_ns() + int(delay_s * 1e9))
                sent += 1
            case _:
                await one()
                sent += 1
    return {"jobs": sent, "seconds": time.perf_counter() - began}


async def enqueue_in_tasks(producer: Any, args: argparse.Namespace) -> dict[str, Any]:
    """Like `enqueue`, with `--tasks` tasks that each await one call after another."""
    one = getattr(producer, "aone", producer.one)
    sent = 0

    async def send(until: float) -> None:
        nonlocal sent
        while sent < args.jobs and time.perf_counter() < until:
            sent += 1
            await one(payload(sent, args.kind), None)

    # Open the connections and start the threads before the clock starts.
    await asyncio.gather(*(one(payload(0, args.kind), None) for _ in range(args.tasks)))
    gc.collect()
    began = time.perf_counter()
    await asyncio.gather(*(send(began + args.seconds) for _ in range(args.tasks)))
    return {"jobs": sent, "seconds": time.perf_counter() - began}


async def produce(adapter: Any, args: argparse.Namespace) -> dict[str, Any]:
    producer = adapter.Producer()
    if inspect.isawaitable(opened := producer.open()):
        await opened
    result = await (enqueue_in_tasks if args.mode == "tasks" else enqueue)(producer, args)
    if inspect.isawaitable(closed := producer.close()):
        await closed
    return result


def versions(adapter: Any) -> dict[str, str]:
    """Of the packages that the adapter asks for."""
    names = [re.split(r"[^A-Za-z0-9_-]", requirement)[0] for requirement in adapter.PACKAGES]
    found = {}
    for name in [*names, *getattr(adapter, "ALSO", ())]:
        with suppress(importlib.metadata.PackageNotFoundError):
            found[name] = importlib.metadata.version(name)
    return found


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("system")
    parser.add_argument("what", choices=("fleet", "enqueue", "work", "versions"))
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--mode", choices=("one", "many", "paced", "delayed", "csv", "tasks"), default="one")
    parser.add_argument("--file", type=Path)
    parser.add_argument("--kind", choices=("noop", "wait", "fail", "heavy", "uneven", "deliver"), default="noop")
    parser.add_argument("--payload", choices=list(PAYLOADS), help="what each job of --mode many also carries")
    parser.add_argument("--jobs", type=int, default=1)
    parser.add_argument("--tasks", type=int, default=1)
    parser.add_argument("--seconds", type=float, default=60.0)
    args = parser.parse_args()
    adapter = importlib.import_module(f"peers.adapters.{args.system}")
    match args.what:
        case "fleet":
            print(json.dumps(adapter.fleet(args.workers)))
        case "work":
            adapter.work_for_ever()
        case "versions":
            print(json.dumps(versions(adapter)))
        case "enqueue":
            loop = importlib.import_module("uvloop") if importlib.util.find_spec("uvloop") else asyncio
            print(json.dumps(loop.run(produce(adapter, args))))


if __name__ == "__main__":
    main()
