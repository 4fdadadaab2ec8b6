"""An application module and an NDJSON writer for the import tests."""

import json
from typing import Any

import redis

from batchq.core.formats.states import State
from batchq.job import Buried, Completed, pack_error

APP = """
import os
from batchq import App, Dead

app = App()


@app.job(queue="typed", max_attempts=1)
def load(n: int, paid: bool, price: float | None, tags: list[str], note: str, when="never") -> None:
    if n == 13:
        raise Dead("thirteen")


@app.job(queue="open")
def anything(*args, **kwargs) -> None:
    pass
"""


def ndjson(*rows: dict[str, Any]) -> str:
    return "".join(json.dumps(row) + "\n" for row in rows)


OPTIONS = ("--job", "load", "--types", "qty:int")


def work(place):
    """Run the pending jobs, and return the ids of those that complete. A job with the state "bad" dies."""
    place.store.register("default", "w", 60_000)
    done = []
    while claims := place.store.claim("default", "w", 100, 0).claims:
        for claim in claims:
            row, error = json.loads(claim.row)["kwargs"], pack_error("ValueError", "refused", attempt=1, at_ms=1)
            is_bad = row.get("state") == "bad"
            place.store.acknowledge("default", "w", [Buried(claim, "buried", error) if is_bad else Completed(claim)])
            done += [] if is_bad else [int(row["id"])]
    return sorted(done)


def load(place, text, *flags):
    return place.run("import", place.write("in.csv", text), *OPTIONS, *flags)


def purge(place, count=None):
    place.store.purge("default", State.PENDING, [job.id for job in place.jobs()][:count])


def lose_data(place):
    """Delete this test's keys from Redis."""
    with redis.Redis.from_url(place.url) as client:
        client.delete(*client.keys(f"*{place.prefix}*"))
