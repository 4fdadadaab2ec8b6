"""The application with declared feeds, published webhooks, and results with notes."""

import os
from datetime import datetime
from decimal import Decimal
from enum import IntEnum
from pathlib import Path
from zoneinfo import ZoneInfo

from pydantic import BaseModel
from tasks import app, record

from batchq import Snooze, current_job, webhooks

SECRET = "whsec_" + "A" * 32


class Level(IntEnum):
    LOW = 1
    HIGH = 2


class Visit(BaseModel):
    start: datetime
    level: Level
    note: str | None = None


@app.job(queue="by-stock")
def count(sku: str, price: Decimal):
    record(f"count {sku} {price}")


@app.job(queue="by-stock")
def discard(sku: str):
    record(f"discard {sku}")


stock = app.feed(
    "by-stock", count, key="sku", on_removed=discard, files="by-stock-*.csv", min_age=0, state_dir="queue.corrections"
)


def look_up(customer: str, endpoint_id: int):
    return webhooks.Endpoint(f"{os.environ['RECEIVER']}/{endpoint_id}", secrets=[SECRET])


deliver = webhooks.register(app, endpoints=look_up, result="30d", backoff=[600], allow=["127.0.0.1/32"])


def book() -> Visit:
    return Visit(start=datetime(2030, 3, 30, 12, tzinfo=ZoneInfo("Europe/Berlin")), level=Level.HIGH)


def describe(visit):
    return f"{visit.start.tzinfo} {visit.level.name} {sorted(visit.model_fields_set)}"


@app.job(queue="noted", result="30d")
def plan() -> Visit:
    return book()


@app.job(queue="after-noted")
def attend(visit: Visit):
    record(f"attend {describe(visit)}")


@app.job(queue="noted", durable=True)
def travel():
    visit = current_job().step("book", book)
    if Path("hold").exists():
        raise Snooze(600)
    record(f"travel {describe(visit)}")
