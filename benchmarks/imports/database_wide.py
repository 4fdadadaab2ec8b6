"""The wide files of database.py: orders with 20 columns, of which 11 are not text."""

import csv
import random
from collections.abc import Iterable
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
BAD_EVERY = 100


def write_file(path: Path, count: int) -> int:
    """Write the variant that the path names, and return the number of good rows."""
    draw = random.Random(1)
    columns = list(_random_order(0, random.Random(1)))
    bad = range(BAD_EVERY // 3, count, BAD_EVERY) if path.stem == "bad" else range(0)
    orders = (_random_order(number, draw) | ({"total": -1} if number in bad else {}) for number in range(count))
    if path.stem == "long":
        note = "please ring twice, and leave it at the door. " * 7
        orders = (order | {"note": f"Order {order['number']}: {note}"} for order in orders)
    rows: Iterable[Iterable[object]] = (order.values() for order in orders)
    if path.stem == "xlsx":
        _write_workbook(path, columns, rows)
        return count
    is_german = path.stem == "german"
    with path.open("w", newline="", encoding="utf-8") as file:
        writer = csv.writer(file, delimiter=";" if is_german else ",", lineterminator="\n")
        writer.writerow(columns)
        writer.writerows((map(_in_german, row) for row in rows) if is_german else rows)
    return count - len(bad)


def _in_german(value: object) -> object:
    if isinstance(value, Decimal | float):
        return f"{value:,}".translate(str.maketrans(".,", ",."))
    if isinstance(value, date):
        return value.strftime("%d.%m.%Y %H:%M:%S" if isinstance(value, datetime) else "%d.%m.%Y")
    return value


def _write_workbook(path: Path, columns: list[str], rows: Iterable[Iterable[object]]) -> None:
    import xlsxwriter

    with xlsxwriter.Workbook(path, {"default_date_format": "yyyy-mm-dd hh:mm:ss"}) as book:
        sheet = book.add_worksheet()
        sheet.write_row(0, 0, columns)
        for number, row in enumerate(rows, 1):
            sheet.write_row(number, 0, list(row))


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
