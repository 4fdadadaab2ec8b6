"""mayu, which has a Rust core."""

import asyncio
import os
import sys
from pathlib import Path

from peers.job import IS_ASYNC, arun, run

PACKAGES = ("mayu==0.2.5", "uvloop")
ABOUT = {
    "wide": "mayu worker --processes N --prefetch-multiplier 256, results off",
    "default": "mayu worker --processes N, results off",
}
BEST = {"async": "wide", "wait": "wide", "times": "default", "heavy": "default", "idle": "default"}
NOTE = (
    "At-least-once. Process mode, because this Python has a GIL. No bulk call: a loop. No async call: a thread. "
    "Retries use Retry(0)."
)

from mayu import App, Retry  # noqa: E402

app = App(broker=os.environ["PEERS_URL"])
work = app.task(name="work")(arun if IS_ASYNC else run)


@app.task(name="fail")
def fail(job: dict) -> None:
    try:
        run(job)
    except ValueError as error:
        raise Retry(countdown=0) from error


def fleet(workers: int) -> list[list[str]]:
    command = [str(Path(sys.executable).parent / "mayu"), "worker", "peers.adapters.mayu:app", "--log-level", "ERROR"]
    if os.environ["PEERS_CONFIGURATION"] == "wide":
        command += ["--prefetch-multiplier", "256"]
    return [[*command, "--processes", str(workers)]]


class Producer:
    def open(self) -> None:
        assert app.client

    def one(self, job: dict, delay_s: float | None) -> None:
        (fail if job["kind"] == "fail" else work).send(job, countdown=delay_s)

    async def aone(self, job: dict, delay_s: None) -> None:
        await asyncio.to_thread(work.send, job)

    def many(self, jobs: list[dict]) -> None:
        for job in jobs:
            self.one(job, None)

    def close(self) -> None:
        pass
