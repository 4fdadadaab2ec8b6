"""The Celery side of workflows.py. Takes `POOL WORKERS SHAPE:SIZE...` and prints each run's seconds."""

import os
import subprocess
import sys
import time

from celery import Celery, chain, chord

app = Celery("canvas", broker=os.environ["PEERS_URL"], backend=os.environ["PEERS_URL"])
app.conf.update(worker_prefetch_multiplier=64, broker_connection_retry_on_startup=True)


@app.task(name="increment")
def increment(n: int) -> int:
    return n + 1


@app.task(name="total")
def total(parts: list[int]) -> int:
    return sum(parts)


def run(shape: str, size: int) -> float:
    began = time.perf_counter()
    if shape == "chain":
        result = chain(increment.s(0), *(increment.s() for _ in range(size - 1)))()
    else:
        result = chord([increment.s(0) for _ in range(size)])(total.s())
    # Poll like the batchq side. get() would also read every parent's result.
    while not app.backend.get(app.backend.get_key_for_task(result.id)):
        time.sleep(0.005)
        assert time.perf_counter() - began < 600, "timed out"
    seconds = time.perf_counter() - began
    assert result.result == size
    return seconds


def main(pool: str, workers: int, cases: list[str]) -> None:
    command = [sys.executable, "-m", "celery", "-A", "peers.celery_canvas", "worker", "-P", pool, "-c", str(workers)]
    command += ["-l", "CRITICAL", "--without-gossip", "--without-mingle", "--without-heartbeat"]
    processes = [
        subprocess.Popen([*command, "-n", f"worker{n}@%h"], stdout=subprocess.DEVNULL)
        for n in range(workers if pool == "solo" else 1)
    ]
    try:
        while len(app.control.ping(timeout=0.5)) < len(processes):
            assert all(process.poll() is None for process in processes), "a worker did not start"
        run("join", 10)
        for case in cases:
            shape, size = case.split(":")
            print(run(shape, int(size)), flush=True)
    finally:
        for process in processes:
            process.terminate()
        for process in processes:
            process.wait()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), sys.argv[3:])
    # The finalizers of unread results would try to reconnect while the interpreter shuts down.
    os._exit(0)
