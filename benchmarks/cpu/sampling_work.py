"""The handlers of sampling.py."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from batchq import App

app = App()
_finished = threading.Event()


def _sampler_cpu_s() -> float:
    [sampler] = [thread for thread in threading.enumerate() if thread.name == "batchq-sampler"]
    assert sampler.ident is not None
    return time.clock_gettime(time.pthread_getcpuclockid(sampler.ident))


def _spin(seconds: float, depth: int = 20) -> None:
    if depth:
        _spin(seconds, depth - 1)
        return
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        sum(number * number for number in range(2000))


@app.job(threads=True, result="1h")
def compute(seconds: float, threads: int) -> tuple[float, float]:
    """Return the sampler's CPU seconds, and the elapsed ones."""
    # Wait until the job is being sampled, and the others have started.
    time.sleep(min(2.0, seconds))
    began, sampler_s = time.monotonic(), _sampler_cpu_s()
    with ThreadPoolExecutor(threads) as pool:
        for _ in range(threads - 1):
            pool.submit(_spin, seconds)
        _spin(seconds)
    _finished.set()
    return _sampler_cpu_s() - sampler_s, time.monotonic() - began


def _block(depth: int) -> None:
    if depth:
        _block(depth - 1)
    else:
        _finished.wait()


@app.job(threads=True)
def wait_on_thread() -> None:
    _block(10)


async def _poll(depth: int) -> None:
    if depth:
        await _poll(depth - 1)
    while not _finished.is_set():
        await asyncio.sleep(2)


@app.job
async def wait_in_coroutine() -> None:
    await _poll(10)
