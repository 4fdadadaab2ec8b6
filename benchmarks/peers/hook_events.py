"""The events and the table of endpoints that both systems of `webhook_cost.py` use."""

import os
import sqlite3
import uuid
from collections.abc import Iterator
from functools import cache
from typing import Any

SECRET = "whsec_" + "A" * 32
CUSTOMERS = 200
#: Whether each attempt reads its endpoint from the table.
HAS_LOOK_UP = os.environ.get("BATCHQ__LOOK_UP") == "1"


def create_table(path: str, urls: list[str]) -> None:
    """Give each customer one endpoint. If there are fewer URLs, customers share them."""
    connection = sqlite3.connect(path, autocommit=True)
    connection.execute("CREATE TABLE endpoint (customer integer PRIMARY KEY, url text, secret text)")
    connection.execute("BEGIN")
    rows = ((customer, urls[customer % len(urls)], SECRET) for customer in range(CUSTOMERS))
    connection.executemany("INSERT INTO endpoint VALUES (?, ?, ?)", rows)
    connection.execute("COMMIT")
    connection.close()


@cache
def _database() -> sqlite3.Connection:
    return sqlite3.connect(os.environ["BATCHQ__TABLE"])


def endpoint_of(customer: int) -> tuple[str, str]:
    """Return the URL and the secret."""
    url, secret = _database().execute("SELECT url, secret FROM endpoint WHERE customer = ?", (customer,)).fetchone()
    return url, secret


def events(count: int) -> Iterator[tuple[int, str, str, dict[str, Any]]]:
    """Yield the customer, the URL, the id and the body of events of 1 KB."""
    find = endpoint_of if HAS_LOOK_UP else cache(endpoint_of)
    for number in range(count):
        items = [
            {"sku": f"SKU-{number}-{n}", "name": "A blue cotton shirt", "count": n, "cents": 1999} for n in range(12)
        ]
        customer = number % CUSTOMERS
        yield customer, find(customer)[0], uuid.uuid4().hex, {"type": "order.paid", "id": number, "items": items}
