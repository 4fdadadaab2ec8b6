"""Random tables and models are loaded, and compared with the ORM's own save and with COPY. See `twins`."""

import enum
import os
import random
import subprocess
import sys
from datetime import UTC
from decimal import Decimal
from itertools import batched

import pytest

from tests.support import ROOT
from tests.support.dependencies import require
from tests.support.seeds import asked_seeds
from tests.support.waiting import DEADLINE_S

require("psycopg", "sqlalchemy")

import psycopg  # noqa: E402
import sqlalchemy as sa  # noqa: E402
from sqlalchemy import orm  # noqa: E402

from tests.tables import twins  # noqa: E402
from tests.tables.twins import Kind, digest  # noqa: E402

#: The seeds of one test share a database, and for Django a process.
pytestmark = pytest.mark.parametrize("seeds", list(batched(asked_seeds("0-2"), 20, strict=False)), ids=min)

#: Each type's values in PostgreSQL's own spelling.
TYPES = {
    "text": ["", *twins.TEXTS, "N/A", "\\."],
    "varchar(9)": ["", "tea"],
    "char(3)": ["a", "abc"],
    "int": ["0", "-7"],
    "bool": ["t", "f"],
    "numeric": ["1.50", "0.00000001", "123456789012345678901234"],
    "numeric(8,2)": ["0.00", "-5.00"],
    "real": ["45.011117", "1e-30", "16777217", "-0"],
    "float8": ["0.1", "1e300", "-0"],
    "date": ["infinity", "2028-02-29", "0001-01-01"],
    "timestamp": ["-infinity", "2027-03-14 02:30:00.25"],
    "timestamptz": ["infinity", "1950-01-01 00:00Z", *map(str, twins.MOMENTS)],
    "time": ["00:00", "09:30:00.5"],
    "timetz": ["09:30+02"],
    "interval": ["0", "3:45", "-1 days +02:00", "1 year 2 mons", "100:00:00.5"],
    "uuid": list(map(str, twins.UUIDS)),
    "jsonb": ["null", '""', '{"a": 1.10}'],
    "json": ['{"a":  1}'],
    "bytea": ["", "\\x00ff"],
    "text[]": ["{}", '{"",NULL,"a,b"}'],
    "interval[]": ["{3:45}"],
    "daterange": ["empty", "[2027-01-01,)"],
    "inet": ["192.0.2.1/24"],
    "mood": ["good", "so so"],
    "tsvector": ["", "a b"],
}
Size = enum.Enum("Size", {"SMALL": "small", "LARGE": "large"})


def decorated(stored_type, write, read=lambda value: value):
    class Decorated(sa.TypeDecorator):
        impl = stored_type
        cache_ok = False

        def process_bind_param(self, value, dialect):
            return None if value is None else write(value)

        def process_result_value(self, value, dialect):
            return None if value is None else read(value)

    return Decorated


KINDS = [
    Kind(sa.Text, twins.TEXTS),
    Kind(sa.Integer, twins.NUMBERS),
    Kind(sa.Numeric(8, 2), twins.AMOUNTS),
    Kind(sa.Date, twins.DAYS),
    Kind(sa.DateTime(timezone=True), twins.MOMENTS),
    Kind(sa.Interval, twins.SPANS),
    Kind(sa.Uuid, twins.UUIDS),
    Kind(sa.JSON(none_as_null=True), twins.OBJECTS),
    Kind(sa.ARRAY(sa.Integer), twins.ARRAYS),
    Kind(sa.LargeBinary, [b"\0a"]),
    Kind(decorated(sa.DateTime(timezone=True), lambda value: value.astimezone(UTC)), twins.MOMENTS),
    Kind(decorated(sa.Text, lambda value: value.value, Size), list(Size)),
    Kind(decorated(sa.JSON(none_as_null=True), lambda value: value), twins.OBJECTS),
    Kind(decorated(sa.Text, str.upper), twins.TEXTS, may_refuse=True),
    Kind(decorated(sa.Text, digest), twins.SECRETS, may_refuse=True),
    Kind(decorated(sa.Integer, lambda value: int(value * 100), lambda n: Decimal(n) / 100), [0, 7], may_refuse=True),
    *(Kind(sa.Text, twins.SECRETS, may_refuse=True, setter=one) for one in ("property", "synonym", "validates")),
]


def attributes(name, kind, default):
    column = sa.Column(name, kind.make, default=default, nullable=default is None)
    if not kind.setter:
        return {name: column}
    if kind.setter == "validates":
        return {name: column, f"hash_{name}": orm.validates(name)(lambda self, key, value: digest(value))}
    hidden = f"_{name}"
    access = property(lambda self: getattr(self, hidden), lambda self, value: setattr(self, hidden, digest(value)))
    if kind.setter == "synonym":
        access = orm.synonym(hidden, descriptor=access)
    return {hidden: column, name: access}


def create(engine, name, columns):
    members = {"__tablename__": name, "k": sa.Column(sa.Integer, primary_key=True, autoincrement=False)}
    members["title"] = sa.Column(sa.Text)
    for n, (kind, default) in enumerate(columns):
        members |= attributes(f"c{n}", kind, default)
    model = type(name, (orm.declarative_base(),), members)
    model.__table__.create(engine)
    return model


def random_twins(engine, draw, name):
    chosen = draw.choices(KINDS, k=draw.randint(2, 5))
    columns = [(kind, draw.choice([None, draw.choice(kind.values)])) for kind in chosen]
    twin = create(engine, f"{name}_twin", columns)

    def save(row):
        with orm.Session(engine) as session, session.begin():
            record = session.get(twin, row["k"]) or twin()
            for column, value in row.items():
                setattr(record, column, value)
            session.add(record)

    kinds = [kind._replace(values=[*kind.values, None]) if default is None else kind for kind, default in columns]
    return twins.Twins(name, create(engine, name, columns), save, kinds)


def create_random_table(connection, draw, name):
    columns, values = [], []
    for n, kind in enumerate(draw.choices(list(TYPES), k=draw.randint(2, 6))):
        constraint = draw.choice(["", "NOT NULL", f"NOT NULL DEFAULT '{draw.choice(TYPES[kind])}'"])
        columns.append(f"c{n} {kind} {constraint}")
        values.append(TYPES[kind] if constraint else [*TYPES[kind], None])
    connection.execute(f"CREATE TABLE {name} (k int PRIMARY KEY, title text, {', '.join(columns)})")
    insert = f"INSERT INTO {name} VALUES (%s, 'tea'{', %s' * len(values)})"
    psycopg.ClientCursor(connection).executemany(insert, [[k, *map(draw.choice, values)] for k in range(twins.ROWS)])


@pytest.fixture
def connection(postgres):
    with twins.connect(postgres) as connection:
        yield connection


def test_tables_own_export_changes_nothing_and_restores_its_records(shop, connection, seeds):
    connection.execute("CREATE TYPE mood AS ENUM ('good', 'so so')")
    for seed in seeds:
        print(f"Seed {seed}")
        name = f"t{seed}"
        create_random_table(connection, random.Random(seed), name)
        handler = shop.register(name)
        twins.compare_with_export(shop, connection, handler, name)
        before, text = twins.records(connection, name), twins.export(connection, name)
        # In a new record, an empty cell cannot say that it is empty text.
        restorable = [k for k, record in before.items() if ',""' not in record.replace('"""', "")]
        connection.execute(f"DELETE FROM {name} WHERE k = ANY(%s::int[])", [restorable])
        assert shop.load(handler, text + "\n") == {}
        assert twins.records(connection, name) == before


def test_sqlalchemy_model_stores_what_its_session_would(shop, connection, seeds):
    engine = sa.create_engine(shop.database.url, poolclass=sa.StaticPool)
    try:
        for seed in seeds:
            print(f"Seed {seed}")
            draw = random.Random(seed)
            twins.compare_with_orm(shop, connection, draw, random_twins(engine, draw, f"t{seed}"))
    finally:
        engine.dispose()


def test_django_model_stores_what_its_save_would(postgres, seeds):
    require("django_countries", "phonenumber_field")
    command, env = [sys.executable, "-m", "tests.tables.django_twins", *map(str, seeds)], os.environ | postgres.env
    done = subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert done.returncode == 0, done.stderr
    assert f"Seed {seeds[-1]}" in done.stderr
