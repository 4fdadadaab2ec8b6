"""The application that `deployment.py` runs. As a program, it takes `JOBS GAP_S` and sends those jobs."""

import os
import random
import struct
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from support import payloads

SYSTEM = os.environ["BENCHMARK_SYSTEM"]
URL = os.environ["BENCHMARK_URL"]
QUEUES = os.environ["BENCHMARK_QUEUES"].split(",")
WAIT_S = float(os.environ["BENCHMARK_WAIT_S"])
#: A single thread would keep the jobs a round trip apart.
SENDING_THREADS = 8
ledger = os.open(os.environ["BENCHMARK_LEDGER"], os.O_WRONLY | os.O_APPEND)


def work(sent_at: float, order: dict[str, Any]) -> None:
    latency_s = time.time() - sent_at
    if WAIT_S:
        time.sleep(WAIT_S)
    os.write(ledger, struct.pack("d", latency_s))


def create() -> tuple[Any, list[Callable[..., object]]]:
    """Return an app, and a function for each queue that sends a job to it."""
    if SYSTEM == "batchq":
        import batchq

        native = batchq.App(URL)
        return native, [native.job(name=queue, queue=queue)(work).enqueue for queue in QUEUES]
    if SYSTEM == "mayu":
        import mayu

        rival = mayu.App(broker=URL)
        return rival, [rival.task(name=queue, queue=queue)(work).send for queue in QUEUES]
    from celery import Celery

    celery = Celery("benchmark", broker=URL, backend=URL if os.environ["BENCHMARK_RESULTS"] == "1" else None)
    celery.conf.task_queues = {queue: {"routing_key": queue} for queue in QUEUES}
    celery.conf.task_default_queue = QUEUES[0]
    if SYSTEM == "celery on batchq":
        celery.conf.broker_transport = "batchq.celery:Transport"
    return celery, [celery.task(name=queue, queue=queue, shared=False)(work).delay for queue in QUEUES]


app, senders = create()


def produce(jobs: int, gap_s: float) -> None:
    """Send jobs at random, with this mean gap. If it is 0, send a backlog to the queues in turn."""
    order = payloads.order()

    def send(number: int) -> None:
        senders[number % len(senders)](time.time(), order)

    if not gap_s:
        for number in range(jobs):
            send(number)
        return
    # The first call imports and connects. Catching up after it would send a burst.
    send(0)
    rng = random.Random(1)
    calls = []
    due_at = time.monotonic()
    with ThreadPoolExecutor(SENDING_THREADS) as threads:
        for _ in range(jobs - 1):
            due_at += rng.expovariate(1 / gap_s)
            time.sleep(max(0, due_at - time.monotonic()))
            calls.append(threads.submit(send, int(rng.random() * len(senders))))
    for call in calls:
        call.result()


if __name__ == "__main__":
    produce(int(sys.argv[1]), float(sys.argv[2]))
