"""The wide files of database.py, and their app: orders with 20 columns, of which 11 are not text."""

import csv
import inspect
import random
import re
from annotationlib import Format, get_annotations
from datetime import date, datetime, timedelta
from decimal import Decimal
from pathlib import Path

TABLE = """
    CREATE TABLE orders (
        number bigint PRIMARY KEY, customer_id bigint, first_name text, last_name text, email text, street text,
        city text, country text, sku text, status text, quantity bigint, unit_price numeric,
        total numeric CHECK (total >= 0), weight float8, discount float8, is_paid boolean, ordered_on date,
        shipped_on date, updated_at timestamp, note text
    )
"""


def order(
    number: int,
    customer_id: int,
    first_name: str,
    last_name: str,
    email: str,
    street: str,
    city: str,
    country: str,
    sku: str,
    status: str,
    quantity: int,
    unit_price: Decimal,
    total: Decimal,
    weight: float,
    discount: float | None,
    is_paid: bool,
    ordered_on: date,
    shipped_on: date | None,
    updated_at: datetime,
    note: str,
) -> None:
    """The parameters are the columns of the file and of the table."""


COLUMNS = list(inspect.signature(order).parameters)


def adapt(recipe: str, *, is_typed: bool) -> str:
    """Edit the manual's recipe for this table. No key is repeated, so its upsert never runs."""
    names = ", ".join(COLUMNS)
    edits = {r"(?<=COPY orders \()[^)]+": names}
    if is_typed:
        annotations = get_annotations(order, format=Format.STRING)
        parameters = ", ".join(f"{name}: {annotations[name]}" for name in COLUMNS)
        imports = "from datetime import date, datetime\nfrom decimal import Decimal\n"
        edits[r"def order\(.*\n.*\n.*"] = f"{imports}def order({parameters}) -> list:\n    return [{names}]"
        edits["signature=order"] = "signature=order, validate=True"
    else:
        edits |= {r"(?<=def order\()[^)]+": names, r"(?<=for cell in \()[^)]+": names}
    for pattern, replacement in edits.items():
        recipe, count = re.subn(pattern, replacement, recipe)
        if count != 1:
            raise RuntimeError(f"The recipe has {count} matches of {pattern}")
    return recipe


def write_file(path: Path, rows: int, *, is_long: bool) -> None:
    """As JSON, a row has about 400 bytes, or 720 with a long note."""
    draw = random.Random(1)
    with path.open("w", newline="", encoding="utf-8") as file:
        writer = csv.DictWriter(file, COLUMNS, lineterminator="\n")
        writer.writeheader()
        for number in range(rows):
            row = _random_order(number, draw)
            if is_long:
                row["note"] = f"Order {number}: " + "please ring twice, and leave it at the door. " * 7
            writer.writerow(row)


def _random_order(number: int, draw: random.Random) -> dict[str, object]:
    customer = draw.randrange(100_000)
    quantity = draw.randrange(1, 9)
    price = Decimal(draw.randrange(100, 100_000)).scaleb(-2)
    day = date(2024, 1, 1) + timedelta(days=draw.randrange(900))
    return {
        "number": number,
        "customer_id": customer,
        "first_name": f"Zoë{customer % 700}",
        "last_name": f"Name{customer % 5000}",
        "email": f"user{customer}@example.com",
        "street": f"{customer % 200}, Long Street",
        "city": f"City {customer % 300}",
        "country": "DE",
        "sku": f"SKU-{draw.randrange(4000):05}",
        "status": draw.choice(["open", "paid", "sent"]),
        "quantity": quantity,
        "unit_price": price,
        "total": price * quantity,
        "weight": draw.randrange(1, 10_000) / 100,
        "discount": None if number % 3 else 0.15,
        "is_paid": draw.choice(["true", "false"]),
        "ordered_on": day,
        "shipped_on": day + timedelta(days=2) if number % 5 else None,
        "updated_at": datetime(2026, 1, 1) + timedelta(seconds=draw.randrange(10**7)),
        "note": "" if number % 7 else "Leave it at the door",
    }
