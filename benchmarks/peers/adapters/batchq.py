"""batchq on Redis."""

import os
import sys

from peers.job import IS_ASYNC, arun, run

PACKAGES = ()
ALSO = ("batchq", "redis", "hiredis", "uvloop")
ABOUT = {"default": "batchq start -n N", "concurrent": "batchq start -n N -c 1000"}
BEST = {"async": "concurrent", "wait": "concurrent"}
NOTE = "Retries use fixed(0)."

# Behind the constants, which are read without it.
from batchq import App, fixed  # noqa: E402

app = App(os.environ.get("PEERS_URL"))
work = app.job(name="work", backoff=fixed(0))(arun if IS_ASYNC else run)


def fleet(workers: int) -> list[list[str]]:
    os.environ["BATCHQ_URL"] = os.environ["PEERS_URL"]
    flags = ["-n", str(workers), "-c", "1000" if IS_ASYNC else "1", "--log-level", "error"]
    return [[sys.executable, "-m", "batchq", "start", *flags, "peers.adapters.batchq:app"]]


class Producer:
    def open(self) -> None:
        assert app.store

    def one(self, job: dict, delay_s: float | None) -> None:
        if delay_s is None:
            work.enqueue(job)
        else:
            work.enqueue_in(delay_s, job)

    async def aone(self, job: dict, delay_s: None) -> None:
        await work.aenqueue(job)

    def many(self, jobs: list[dict]) -> None:
        work.enqueue_many((job,) for job in jobs)

    def close(self) -> None:
        app.close()
