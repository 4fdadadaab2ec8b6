"""ArdiQ, which has a Rust core."""

import os
import sys

from peers.job import arun

PACKAGES = ("ardiq==1.2.0", "uvloop")
ABOUT = {
    "wide": "ardiq run -w N, concurrency 500, results off",
    "default": "ardiq run -w N, concurrency 16, results off",
    "narrow": "ardiq run -w N, concurrency 1, results off",
}
BEST = {"async": "wide", "wait": "wide", "times": "default", "heavy": "narrow", "idle": "default"}
NOTE = "At-least-once. The handler is always async, because plain functions run in threads. Retries after 1 ms."

from ardiq import Ardiq  # noqa: E402

CONCURRENCY = {"wide": 500, "default": 16, "narrow": 1}

app = Ardiq(os.environ["PEERS_URL"], concurrency=CONCURRENCY[os.environ["PEERS_CONFIGURATION"]], result_ttl_ms=0)
# A backoff of 0 selects the default of one second.
work = app.task(name="work", max_retries=2, backoff_ms=1)(arun)


def fleet(workers: int) -> list[list[str]]:
    return [[sys.executable, "-m", "ardiq", "run", "--quiet", "-w", str(workers), "peers.adapters.ardiq:app"]]


class Producer:
    async def open(self) -> None:
        pass

    async def one(self, job: dict, delay_s: float | None) -> None:
        await (work if delay_s is None else work.options(delay_ms=round(1000 * delay_s))).enqueue(job)

    async def many(self, jobs: list[dict]) -> None:
        await app.enqueue_many([work.prepare(job) for job in jobs])

    async def close(self) -> None:
        pass
