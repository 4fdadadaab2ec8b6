"""Compares the loading of a random model with two oracles: the ORM's own save, and PostgreSQL's own export.

A twin table gets each row through the ORM. A loaded record equals its twin, or its row fails and the record stays as it
was. Only a row with a column that converts its values may fail.
"""

import csv
import hashlib
import io
import json
import uuid
from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import NamedTuple

import psycopg

from batchq.errors import ConfigError

ROWS = 6
TEXTS = ["tea", "Green Hill", " a b ", 'say "hi", Zoë', "two\nlines", "NULL", "007", "ABC"]
#: The last of these is a hash already.
SECRETS = ["tea", "ABC", "sha$0"]
#: In Chicago, the first is on another day, and the second is in an hour that occurs twice.
MOMENTS = [
    datetime(2027, 2, 1, 3, tzinfo=UTC),
    datetime(2026, 11, 1, 6, 30, tzinfo=UTC),
    datetime(2026, 7, 1, 0, 0, 1, 500, UTC),
]
DAYS = [date(2027, 1, 31), date(1999, 2, 3)]
SPANS = [timedelta(0), timedelta(days=2, seconds=5), timedelta(minutes=3, seconds=45)]
AMOUNTS = [Decimal("19.99"), Decimal("-5.00"), Decimal("1200.00")]
NUMBERS = [0, 7, -12, 1200]
OBJECTS = [{"a": [1, None]}, {}, {"é": 1.5}]
ARRAYS = [[1, 2], []]
UUIDS = [uuid.UUID(int=1), uuid.UUID(int=2)]


class Kind(NamedTuple):
    """A type of column, with values that the application could assign."""

    make: object
    values: list
    may_refuse: bool = False
    #: How a SQLAlchemy model hides the column.
    setter: str = ""


class Twins(NamedTuple):
    """The tables NAME and NAME_twin, with the columns k, title, c0, c1 and so on."""

    name: str
    model: type
    #: Saves a row in the twin.
    save: Callable
    #: Their values include None if that is allowed.
    kinds: list[Kind]


def digest(text):
    if not text or text.startswith("sha$"):
        return text
    return "sha$" + hashlib.sha256(text.encode()).hexdigest()[:12]


def connect(database):
    return psycopg.connect(
        host=database.env["PGHOST"],
        port=database.port,
        user=database.env["PGUSER"],
        dbname=database.name,
        autocommit=True,
        options="-c TimeZone=America/Chicago",
    )


def records(connection, table):
    return dict(connection.execute(f"SELECT k, t::text FROM {table} t"))


def export(connection, table):
    with connection.cursor().copy(f"COPY {table} TO STDOUT (FORMAT csv, HEADER)") as copy:
        return b"".join(copy).decode()


def _cell(value):
    match value:
        case timedelta():
            return f"{value.days} days {value.seconds} seconds"
        case bytes():
            return "\\x" + value.hex()
        case dict():
            return json.dumps(value)
        case list():
            return "{" + ",".join(map(str, value)) + "}"
    return getattr(value, "value", value)


def _failed_keys(shop, handler, rows):
    """Return the keys of the rows that failed, or of all if the file was refused."""
    text = io.StringIO()
    csv.writer(text).writerows([rows[0], *(map(_cell, row.values()) for row in rows)])
    try:
        imported = shop.send(handler, text.getvalue())
    except ConfigError:
        return {row["k"] for row in rows}
    shop.jobs.run_pending()
    failed = imported.failed()
    return {int(row[list(failed.header).index("k")]) for row in failed.rows}


def compare_with_orm(shop, connection, draw, twins):
    handler = shop.register(twins.model)
    for _ in ("new", "edited"):
        given = {f"c{n}": kind for n, kind in enumerate(twins.kinds) if draw.random() < 0.6}
        rows = [
            {"k": k, "title": draw.choice(TEXTS[:2])} | {name: draw.choice(kind.values) for name, kind in given.items()}
            for k in range(ROWS)
        ]
        failed = _failed_keys(shop, handler, rows)
        assert not failed or any(kind.may_refuse for kind in given.values()), (failed, rows)
        for row in rows:
            if row["k"] not in failed:
                twins.save(row)
        found, expected = records(connection, twins.name), records(connection, f"{twins.name}_twin")
        assert found == expected, (found, expected, rows)
    if not any(kind.setter for kind in twins.kinds):
        compare_with_export(shop, connection, handler, twins.name)


def compare_with_export(shop, connection, handler, table):
    """A table's own export, with one cell edited, changes only that value, and no row fails."""
    connection.execute(f"CREATE TEMP TABLE edited AS TABLE {table}; UPDATE edited SET title = 'one' WHERE k = 1")
    if expected := records(connection, "edited"):
        failed = shop.load(handler, export(connection, "edited"))
        found = records(connection, table)
        assert (failed, found) == ({}, expected), (failed, found, expected)
    connection.execute("DROP TABLE edited")
