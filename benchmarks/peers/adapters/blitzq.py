"""BlitzQ."""

import os
import sys
from pathlib import Path

from peers.job import arun, run
from support.payloads import PAYLOADS

PACKAGES = ("blitzq==1.1.0", "hiredis", "uvloop")
ALSO = ("redis",)
ABOUT = {
    "wide": "blitzq worker -w N -c 1000 --batch-size 500",
    "default": "blitzq worker -w N",
    "narrow": "blitzq worker -w N -c 1",
}
BEST = {"async": "wide", "wait": "wide", "times": "default", "heavy": "narrow", "idle": "default"}
NOTE = (
    "Reliable mode (at-least-once), uvloop, results off. Only `drain` and its variants use a plain function. "
    "Retries have no delay."
)

import uvloop  # noqa: E402
from blitzq import Queue, RetryPolicy  # noqa: E402

FLAGS = {"wide": ["-c", "1000", "--batch-size", "500"], "default": [], "narrow": ["-c", "1"]}

uvloop.install()
app = Queue(redis_url=os.environ["PEERS_URL"], mode="reliable", store_results=False)
handler = run if os.environ["PEERS_QUESTION"] in ("drain", *PAYLOADS) else arun
work = app.task(name="work", retries=1, retry_policy=RetryPolicy(initial_delay=0, jitter=False))(handler)


def fleet(workers: int) -> list[list[str]]:
    command = [str(Path(sys.executable).parent / "blitzq"), "worker", "peers.adapters.blitzq:app", "-w", str(workers)]
    return [[*command, "--log-level", "CRITICAL", *FLAGS[os.environ["PEERS_CONFIGURATION"]]]]


class Producer:
    async def open(self) -> None:
        pass

    async def one(self, job: dict, delay_s: float | None) -> None:
        await (work if delay_s is None else work.options(delay=delay_s)).enqueue(job)

    async def many(self, jobs: list[dict]) -> None:
        await work.enqueue_many([(job,) for job in jobs])

    async def close(self) -> None:
        await app.close()
