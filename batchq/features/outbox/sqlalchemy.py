"""The outbox in a SQLAlchemy database."""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import sqlalchemy as sa
from sqlalchemy.dialects import mysql
from sqlalchemy.util import await_only, greenlet_spawn

from batchq.errors import ConfigError
from batchq.features.outbox.location import LocatedTable, Location
from batchq.features.outbox.table import Parameters
from batchq.integrations.sqlalchemy_private import autocommits

#: Queries whose results differ between two servers, or between databases that a transaction cannot both reach.
_IDENTITY = {
    "postgresql": "SELECT current_database(), CAST(EXTRACT(EPOCH FROM pg_postmaster_start_time()) AS text)",
    "mysql": "SELECT @@hostname, @@port",
}
#: At these levels, reading the table can block the application's transactions, or make them fail.
_STRICT_ISOLATION = {"postgresql": ("REPEATABLE READ", "SERIALIZABLE"), "mysql": ("SERIALIZABLE",)}


def define_table(metadata: sa.MetaData, name: str) -> sa.Table:
    """Add the table to the metadata, unless it is there. It matches `batchq.django.models`."""
    if (table := metadata.tables.get(f"{metadata.schema}.{name}" if metadata.schema else name)) is not None:
        return table
    return sa.Table(
        name,
        metadata,
        sa.Column("id", sa.BigInteger().with_variant(sa.Integer(), "sqlite"), primary_key=True),
        sa.Column("call_key", sa.String(64), nullable=False, unique=True),
        sa.Column("queue", sa.String(64), nullable=False),
        sa.Column("sequence_key", sa.String(32), index=True),
        sa.Column("batch", sa.String(200), nullable=False),
        sa.Column("body", sa.LargeBinary().with_variant(mysql.LONGBLOB(), "mysql", "mariadb"), nullable=False),
        sa.Column("created_ms", sa.BigInteger(), nullable=False),
        sa.Column("error", sa.Text()),
        sqlite_autoincrement=True,
    )


class _SqlAlchemyTable(LocatedTable):
    """`engine` is the one that was given to `use_outbox`. It alone decides the table's schema."""

    def __init__(self, engine: sa.Engine, table: sa.Table, locations: dict[str | None, Location]) -> None:
        schema = (engine.get_execution_options().get("schema_translate_map") or {}).get(table.schema, table.schema)
        preparer = engine.dialect.identifier_preparer
        name = preparer.quote(table.name)
        super().__init__(database_of(engine), f"{preparer.quote_schema(schema)}.{name}" if schema else name, locations)
        self.is_qualified = bool(schema)
        self.engine = engine
        self.table = table

    @property
    def dialect(self) -> str:
        return self.engine.dialect.name.replace("mariadb", "mysql")

    @property
    def configured_name(self) -> str | None:
        return self.engine.url.database

    def open(self) -> EngineTable:
        return EngineTable(self.engine, self.table, self.locations, has_own_pool=True)

    def _execute_on(
        self, connection: sa.Connection, sql: str, parameters: Sequence[Parameters]
    ) -> Sequence[Sequence[Any]]:
        with self._transaction(connection):
            result = connection.execute(sa.text(sql), parameters)
            return result.all() if result.returns_rows else []

    @contextmanager
    def _transaction(self, connection: sa.Connection) -> Iterator[None]:
        """Join the application's transaction, or begin one that takes no locks for its reads."""
        if connection.in_transaction():
            yield
            return
        level: Any = connection.get_execution_options().get("isolation_level") or connection.default_isolation_level
        is_strict = str(level).replace("_", " ").upper() in _STRICT_ISOLATION.get(self.dialect, ())
        if lowers_isolation := is_strict and not autocommits(connection):
            connection.execution_options(isolation_level="READ COMMITTED")
        try:
            with connection.begin():
                yield
        finally:
            if lowers_isolation and not connection.invalidated:
                connection.execution_options(isolation_level=level)


class EngineTable(_SqlAlchemyTable):
    """The table as a relay or a check reaches it. These have no event loop, so it runs one for an async driver."""

    is_own = True

    def __init__(
        self, engine: sa.Engine, table: sa.Table, locations: dict[str | None, Location], *, has_own_pool: bool = False
    ) -> None:
        super().__init__(engine, table, locations)
        # A StaticPool has the only connection to its database, such as one in memory.
        self._has_own_pool = has_own_pool and not isinstance(engine.pool, sa.StaticPool)
        self._pool: sa.Pool | None = None
        self._runner: asyncio.Runner | None = None
        #: The result of the `_IDENTITY` query. A restart of the server changes it.
        self.identity: tuple[Any, ...] | None = None

    def execute(self, sql: str, parameters: Sequence[Parameters]) -> Sequence[Sequence[Any]]:
        def run() -> Sequence[Sequence[Any]]:
            if self._has_own_pool:
                self._pool = self._pool or self.engine.pool.recreate()
            with sa.Connection(self.engine, self._pool.connect() if self._pool else None) as connection:
                return self._execute_on(connection, sql, parameters)

        return self._call(run)

    def _call[T](self, function: Callable[[], T]) -> T:
        if not self.engine.dialect.is_async:
            return function()
        self._runner = self._runner or asyncio.Runner()
        return self._runner.run(greenlet_spawn(function))

    def close(self) -> None:
        pool, self._pool = self._pool, None
        if pool is not None:
            with suppress(Exception):
                self._call(pool.dispose)
        runner, self._runner = self._runner, None
        if runner is not None:
            runner.close()


class SessionTable(_SqlAlchemyTable):
    """The table as a session reaches it: through a connection, or through an engine once it has committed."""

    def __init__(self, bind: sa.Engine | sa.Connection, configured: EngineTable) -> None:
        super().__init__(configured.engine, configured.table, configured.locations)
        self.bind = bind
        self.configured = configured

    @property
    def has_relay_settings(self) -> bool:
        return self.bind.engine.pool is self.engine.pool

    def execute(self, sql: str, parameters: Sequence[Parameters]) -> Sequence[Sequence[Any]]:
        if isinstance(self.bind, sa.Connection):
            return self._execute_on(self.bind, sql, parameters)
        with self.bind.connect() as connection:
            return self._execute_on(connection, sql, parameters)

    def may_have(self, call_key: str) -> bool:
        # Another connection would not see an uncommitted row, and a StaticPool has no other.
        is_uncommitted = isinstance(self.bind, sa.Connection) and self.bind.in_transaction()
        return is_uncommitted or isinstance(self.engine.pool, sa.StaticPool) or super().may_have(call_key)

    def on_new_connection[T](self, query: Callable[[LocatedTable], T]) -> T:
        if self.bind.dialect.is_async:
            return await_only(asyncio.to_thread(super().on_new_connection, query))
        return super().on_new_connection(query)

    def check_database(self) -> None:
        """Raise ConfigError if this is another database than the relay's. Equal URLs do not prove that it is not."""
        if self.has_relay_settings:
            return
        if (sql := _IDENTITY.get(self.dialect)) is None:
            is_same = self.configured_name not in (None, "", ":memory:")
        else:
            known = self.bind.info if isinstance(self.bind, sa.Connection) else {}
            # Behind PgBouncer, a connection outlives a restart of the server, so its result can also be outdated.
            if __name__ not in known or known[__name__] != self.configured.identity:
                known[__name__] = tuple(self.execute(sql, [{}])[0])
            if known[__name__] != self.configured.identity:
                self.configured.identity = self.on_new_connection(lambda own: tuple(own.execute(sql, [{}])[0]))
            is_same = known[__name__] == self.configured.identity
        if not is_same:
            raise ConfigError(
                f"The session's engine and the one given to use_outbox() both have the URL {self.database}, but "
                "reach different databases, so no pool would send this job. Give each engine a URL that names its "
                "own host and database, even if `creator` or `connect_args` overrides it, and call use_outbox() "
                "for each."
            )


def database_of(bind: sa.Engine | sa.Connection) -> str:
    """Name a database without its driver and credentials, so that a sync and an async engine can share a table."""
    url = bind.engine.url
    host = url.host or url.query.get("host") or url.query.get("unix_socket") or ""
    return f"{url.get_backend_name()}://{host}{f':{url.port}' if url.port else ''}/{url.database or ''}"
