"""The outbox in a SQLAlchemy database."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import sqlalchemy as sa
from sqlalchemy.dialects import mysql
from sqlalchemy.util import greenlet_spawn

from batchq.features.outbox.table import OutboxTable, Parameters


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


class SessionTable(OutboxTable):
    """The table as a session reaches it: through a connection, or through an engine once it has committed."""

    def __init__(self, bind: sa.Engine | sa.Connection, table: sa.Table) -> None:
        super().__init__(database_of(bind), bind.dialect.identifier_preparer.format_table(table))
        self.bind = bind
        self.table = table

    def execute(self, sql: str, parameters: Sequence[Parameters]) -> Sequence[Sequence[Any]]:
        def run(connection: sa.Connection) -> Sequence[Sequence[Any]]:
            result = connection.execute(sa.text(sql), parameters)
            return result.all() if result.returns_rows else []

        if isinstance(self.bind, sa.Engine):
            with self.bind.begin() as connection:
                return run(connection)
        if self.bind.in_transaction():
            return run(self.bind)
        with self.bind.begin():
            return run(self.bind)


class EngineTable(SessionTable):
    """The table as a relay or a check reaches it. These have no event loop, so it runs one for an async driver."""

    _runner: asyncio.Runner | None = None

    def execute(self, sql: str, parameters: Sequence[Parameters]) -> Sequence[Sequence[Any]]:
        if not self.bind.dialect.is_async:
            return super().execute(sql, parameters)
        self._runner = self._runner or asyncio.Runner()
        return self._runner.run(greenlet_spawn(super().execute, sql, parameters))

    def close(self) -> None:
        runner, self._runner = self._runner, None
        if runner is not None:
            with runner, suppress(Exception):
                runner.run(greenlet_spawn(self.bind.engine.dispose))


def database_of(bind: sa.Engine | sa.Connection) -> str:
    """Name a database without its driver and credentials, so that a sync and an async engine can share a table."""
    url = bind.engine.url
    host = url.host or url.query.get("host") or url.query.get("unix_socket") or ""
    return f"{url.get_backend_name()}://{host}{f':{url.port}' if url.port else ''}/{url.database or ''}"
