"""A job's saved steps and cursor agree with its database. These tests also run on SQLAlchemy 1.4."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import copy_context
from functools import partial
from pathlib import Path

import pytest

from batchq import current_job
from tests.support import transaction_scripts
from tests.support.dependencies import require
from tests.support.program import Program
from tests.support.seeds import asked_seeds, limits_each_seed, time_limit
from tests.support.transaction_scripts import MAX_WRITES

require("sqlalchemy")

import sqlalchemy as sa  # noqa: E402
from sqlalchemy import orm  # noqa: E402
from sqlalchemy.ext import declarative  # noqa: E402

pytestmark = [pytest.mark.gate, pytest.mark.slow_variants("postgres|False$"), limits_each_seed]
SEEDS = asked_seeds("0-11")
check_seeds = partial(transaction_scripts.check_seeds, seeds=SEEDS, time_limit=time_limit)
IS_VERSION_1 = sa.__version__.startswith("1.")


class Row((declarative if IS_VERSION_1 else orm).declarative_base()):
    """The rows with negative ids exist beforehand, to be edited or deleted."""

    __tablename__ = "numbers"
    id = sa.Column(sa.Integer, primary_key=True, autoincrement=False)
    edits = sa.Column(sa.Integer, default=0)


TABLE = Row.__table__


def with_savepoints(engine):
    """The sqlite3 module would not begin a transaction before a savepoint."""
    if engine.name == "sqlite":

        @sa.event.listens_for(engine, "connect")
        def configure(connection, record):
            connection.isolation_level = None
            connection.cursor().execute("pragma synchronous = off")

        sa.event.listen(engine, "begin", lambda connection: connection.connection.cursor().execute("begin"))
    return engine


@pytest.fixture(params=["sqlite", "postgres"])
def engine(request, tmp_path):
    url = f"sqlite:///{tmp_path}/shop.db?check_same_thread=false"
    if request.param == "postgres":
        url = request.getfixturevalue("postgres").url
    if IS_VERSION_1:
        url = url.replace("psycopg", "psycopg2")
    engine = with_savepoints(sa.create_engine(url))
    TABLE.create(engine)
    yield engine
    engine.dispose()


class Connections:
    def __init__(self, engine):
        self.engine = engine

    def prepare(self):
        with self.engine.begin() as connection:
            connection.execute(TABLE.delete())
            connection.execute(TABLE.insert(), [{"id": -number} for number in range(MAX_WRITES)])

    def written(self):
        with self.engine.connect() as connection:
            edits = dict(list(connection.execute(TABLE.select())))
        return [number for number in range(1, MAX_WRITES) if number in edits or edits.get(-number) != 0]

    @contextmanager
    def transaction(self):
        with self.engine.begin() as self.connection:
            yield

    def savepoint(self):
        return self.connection.begin_nested()

    def write(self, number, how):
        self.connection.execute(TABLE.insert(), {"id": number})

    def write_duplicate(self):
        with pytest.raises(sa.exc.IntegrityError):
            self.write(0, "flush")


class Sessions(Connections):
    def __init__(self, engine, session, *, is_reused):
        super().__init__(engine)
        self.session = session
        self.is_reused = is_reused
        self.rows = {}

    def prepare(self):
        """This runs in an earlier job."""
        super().prepare()
        if self.is_reused:
            self._read()

    def _read(self):
        self.rows = {row.id: row for row in self.session.query(Row).filter(Row.id < 0)}

    @contextmanager
    def transaction(self):
        try:
            if not self.rows:
                self._read()
            yield
            self.session.commit()
        finally:
            self.session.close()
            self.rows = {}

    def savepoint(self):
        return self.session.begin_nested()

    def write(self, number, how):
        if how == "edit":
            self.rows[-number].edits = 1
        elif how == "delete":
            self.session.delete(self.rows[-number])
        elif how == "statement":
            self.session.execute(TABLE.insert(), {"id": number})
        else:
            self.session.add(Row(id=number))
        if how == "flush":
            self.session.flush()


def test_connection(engine):
    check_seeds(Connections(engine))


@pytest.mark.parametrize("is_reused", [False, True])
def test_session(engine, is_reused):
    check_seeds(Sessions(engine, orm.scoped_session(orm.sessionmaker(engine)), is_reused=is_reused))


@pytest.mark.parametrize("is_reused", [False, True])
@pytest.mark.parametrize("has_context", [False, True])
def test_session_in_another_thread(engine, is_reused, has_context):
    def handler(function):
        call = [copy_context().run, function] if has_context else [function]
        thread.submit(*call, current_job()).result()

    with ThreadPoolExecutor(1) as thread:
        check_seeds(Sessions(engine, orm.scoped_session(orm.sessionmaker(engine)), is_reused=is_reused), handler)


@pytest.mark.skipif(IS_VERSION_1, reason="needs SQLAlchemy 2")
@pytest.mark.parametrize("is_reused", [False, True])
def test_async_session(engine, is_reused):
    require("aiosqlite")
    from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
    from sqlalchemy.util import await_only

    class AsyncJob:
        def step(self, name, function, *args):
            await_only(current_job().astep(name, session.run_sync, lambda _: function(*args)))

        def checkpoint(self, cursor):
            await_only(current_job().acheckpoint(cursor))

    async def handler(function):
        await session.run_sync(lambda _: function(AsyncJob()))

    url = engine.url.set(drivername="sqlite+aiosqlite") if engine.name == "sqlite" else engine.url
    session = AsyncSession(create_async_engine(url))
    with_savepoints(session.bind.sync_engine)
    try:
        check_seeds(Sessions(engine, session.sync_session, is_reused=is_reused), handler)
    finally:
        asyncio.run(session.bind.dispose())


DJANGO = """
import sys, django, scripts
from contextlib import suppress
from django.conf import settings
from django.db import IntegrityError, connection, transaction

settings.configure(DATABASES={"default": {"ENGINE": f"django.db.backends.{sys.argv[1]}", "NAME": sys.argv[2]}})
django.setup()

class Database:
    transaction = savepoint = staticmethod(transaction.atomic)

    def prepare(self):
        connection.cursor().execute("delete from numbers where id > 0")

    def write(self, number, how):
        connection.cursor().execute("insert into numbers values (%s)", [number])

    def write_duplicate(self):
        with suppress(IntegrityError):
            self.write(0, "statement")

    def written(self):
        with connection.cursor() as cursor:
            cursor.execute("select id from numbers where id > 0")
            return [number for number, in cursor]

connection.cursor().execute("create table numbers (id integer primary key)")
Database().write(0, "statement")
seeds = [int(seed) for seed in sys.argv[3:]]
scripts.check_seeds(Database(), seeds=seeds)
print(len(seeds))
"""


@pytest.mark.parametrize("backend", ["sqlite3", "postgresql"])
def test_django(request, tmp_path, starts_processes, backend):
    env = request.getfixturevalue("postgres").env if backend == "postgresql" else {}
    files = {"scripts.py": Path(transaction_scripts.__file__).read_text()}
    program = Program(tmp_path, files, **env)
    done = program.run("-c", DJANGO, backend, env.get("PGDATABASE", ":memory:"), *map(str, SEEDS))
    assert int(done.stdout) == len(SEEDS)
