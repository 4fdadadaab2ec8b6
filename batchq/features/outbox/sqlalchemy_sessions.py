"""Chooses the connection for a session's outbox rows, by the connections that it has written to."""

from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from weakref import WeakSet

from sqlalchemy import Connection, Engine, event
from sqlalchemy.orm import Session, SessionTransaction

from batchq.features.outbox import sender
from batchq.features.outbox.sqlalchemy import EngineTable, SessionTable, database_of
from batchq.features.outbox.table import HAS_WRITTEN_SQL
from batchq.integrations.sqlalchemy import WRITE_STATEMENT
from batchq.integrations.sqlalchemy_private import binds_of

#: The connections whose latest transaction has changed data.
_written: WeakSet[Connection] = WeakSet()


@cache
def watch_writes() -> None:
    event.listen(Engine, "begin", _on_begin)
    event.listen(Engine, "after_cursor_execute", _on_statement)


def _on_begin(connection: Connection) -> None:
    _written.discard(connection)


def _on_statement(connection: Connection, cursor: object, statement: str, *rest: object) -> None:
    if connection not in _written and WRITE_STATEMENT.match(statement):
        _written.add(connection)


def _has_written(connection: Connection) -> bool:
    if connection in _written:
        return True
    can_ask = connection.dialect.name == "postgresql" and connection.in_transaction()
    return can_ask and bool(connection.exec_driver_sql(HAS_WRITTEN_SQL).scalar())


def choose_table(
    session: Session, transaction: SessionTransaction, configured: Sequence[EngineTable]
) -> SessionTable | None:
    """Return the outbox of a database that the flushed session has changed, or None if none of them has one."""
    tables = {one.database: one for one in configured}
    used = binds_of(transaction)
    if isinstance(session.bind, Connection):
        used.setdefault(session.bind, session.bind)
    binds = list(used.values())
    if len(binds) != 1 or database_of(binds[0]) not in tables:
        changed = [bind for connection, bind in used.items() if _has_written(connection)]
        binds = changed or binds + _default_binds(session, configured)
    for bind in binds:
        if (table := tables.get(database_of(bind))) is not None:
            return SessionTable(bind, table)
    sender.warn_of_missing_table(database_of(binds[0]))
    return None


def _default_binds(session: Session, configured: Sequence[EngineTable]) -> list[Engine | Connection]:
    """Return the choices for a session that has changed nothing."""
    binds: list[Engine | Connection] = []
    # A session that routes by mapper or by shard cannot answer this.
    with suppress(Exception):
        binds.append(session.get_bind(clause=configured[0].table.insert()))
    if session.bind is not None:
        return [*binds, session.bind]
    is_async = binds[0].dialect.is_async if binds else configured[0].engine.dialect.is_async
    return binds + [one.engine for one in configured if one.engine.dialect.is_async == is_async]
