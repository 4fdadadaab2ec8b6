"""The application with a feed, unique jobs and enums."""

import os
from dataclasses import dataclass
from decimal import Decimal
from enum import IntEnum
from pathlib import Path

from tasks import app, record

from batchq import Dead

Plan = IntEnum("Plan", "FREE TRIAL PRO" if "RENUMBERED" in os.environ else "FREE PRO")


@dataclass
class Search:
    text: str
    tags: set[str]


def price(sku: str, price: Decimal): ...


@app.job(queue="by-price", batch=10, signature=price, validate=True)
def save(jobs):
    for job in jobs:
        if job.kwargs["sku"] == "bad" and Path("hold").exists():
            job.fail(Dead("rejected"))
        else:
            record("save {sku} {price}".format(**job.kwargs))


@app.job(queue="by-price")
def delete(sku: str):
    record(f"delete {sku}")


@app.job(queue="unique", unique=True)
def sync(user_id: int, search: Search | None = None, full: bool = False):
    record(f"sync {user_id}")


@app.job(queue="enums")
def upgrade(plan: Plan):
    record(f"upgrade {plan.name}")
