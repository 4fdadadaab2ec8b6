"""Import a CSV file with one job per row. A batch handler inserts 500 rows at a time into SQLite.

In this folder, with batchq installed:

    python bulk_import.py make orders.csv                   # 20,000 orders, some of them broken
    batchq import orders.csv --app bulk_import:app --job load -q orders
    batchq start -n 4 bulk_import:app --burst               # processes the jobs and exits
    python bulk_import.py summary                           # shows the loaded and rejected rows

The import uses constant memory, resumes if interrupted, and adds nothing if repeated. Malformed lines go to
orders.csv.rejects.ndjson with their number and the reason (exit code 1). Rows that the handler rejects become dead jobs
(`batchq dead`). Every other row is inserted once.

Jobs are stored in var/bulk_import beside this file, unless BATCHQ_URL names a Redis server.
"""

import csv
import json
import random
import sqlite3
import sys
from decimal import Decimal, InvalidOperation
from functools import cache
from pathlib import Path

from batchq import App, BatchJob, State

app = App(spool=Path(__file__).parent / "var/bulk_import")

TABLE = "orders.db"


def open_table() -> sqlite3.Connection:
    # Many workers write to one file: each waits up to 30 s for its turn.
    table = sqlite3.connect(TABLE, timeout=30)
    table.execute("CREATE TABLE IF NOT EXISTS orders (number INTEGER PRIMARY KEY, customer TEXT, cents INTEGER)")
    return table


@cache  # Each worker connects on first use. A test replaces this function.
def worker_table() -> sqlite3.Connection:
    return open_table()


@app.job(queue="orders", batch=500, linger=0.1, timeout=60)
def load(jobs: list[BatchJob]) -> None:
    orders = []
    for job in jobs:
        number, amount = job.kwargs["number"], job.kwargs["amount"]
        try:
            orders.append((int(number), job.kwargs["customer"], int(Decimal(amount) * 100)))
        except InvalidOperation:
            # A retry cannot fix bad data, so fail this job and continue with the others.
            job.dead(f"order {number}: {amount!r} is not a valid amount")
    # A job can run twice if its worker dies. The primary key makes the second insert harmless.
    with worker_table() as table:
        table.executemany("INSERT OR IGNORE INTO orders VALUES (?, ?, ?)", orders)


def make(path: str, count: int = 20_000) -> None:
    rng = random.Random(1)
    with open(path, "w", newline="", encoding="utf-8") as file:
        writer = csv.writer(file)
        writer.writerow(("number", "customer", "amount"))
        for number in range(1, count + 1):
            amount = "n/a" if number % 2_500 == 0 else f"{rng.randint(100, 99_999) / 100:.2f}"
            # Some rows lack a cell.
            row = (number, f"customer-{rng.randint(1, 500)}", amount)
            writer.writerow(row[:2] if number % 4_001 == 0 else row)


def summary() -> None:
    count, cents = open_table().execute("SELECT count(*), sum(cents) FROM orders").fetchone()
    print(f"{count} orders in {TABLE}, {cents / 100:.2f} in total")
    for job in app.jobs(state=State.DEAD):
        print(f"not loaded: {job.errors[0]['error']}")
    for path in Path().glob("*.rejects.ndjson"):
        for line in path.read_text().splitlines():
            rejected = json.loads(line)
            print(f"invalid row: {rejected['file']} line {rejected['line']}: {rejected['reason']}")


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["make", path]:
            make(path)
        case ["summary"]:
            summary()
        case _:
            sys.exit(__doc__)
