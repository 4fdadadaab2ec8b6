"""The connections of a process to its tables' databases."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import psycopg
from psycopg.pq import TransactionStatus

from batchq.core.util.forks import PerProcess
from batchq.tables.errors import Unusable
from batchq.tables.models.model import Model

#: SQLSTATE prefixes: connection, read-only, resources, shutdown and I/O.
_OUTAGE = ("08", "25006", "53", "57P", "58")
_CONNECT_TIMEOUT_S = 10
#: By URL, the one idle connection that a worker's tables and threads share.
_IDLE: PerProcess[dict[str, psycopg.Connection[Any]]] = PerProcess(dict)


def is_outage(error: Exception) -> bool:
    if not isinstance(error, psycopg.Error):
        return False
    if error.sqlstate is None:
        return isinstance(error, psycopg.OperationalError)
    return error.sqlstate.startswith(_OUTAGE)


@contextmanager
def connected(model: Model, *, keeps: bool) -> Iterator[psycopg.Connection[Any]]:
    """Lend the application's connection, or one of ours. With `keeps`, that stays open for the next call."""
    if model.connect is not None:
        with _closed_after_outage(model.connect()) as applications:
            yield applications
        return
    idle = _IDLE.get() if keeps else {}
    connection = idle.pop(model.url, None) or _connect(model.url)
    try:
        with _closed_after_outage(connection):
            yield connection
    finally:
        is_kept = keeps and _is_idle(connection) and idle.setdefault(model.url, connection) is connection
        if not is_kept:
            connection.close()


@contextmanager
def _closed_after_outage(connection: psycopg.Connection[Any]) -> Iterator[psycopg.Connection[Any]]:
    """After a failover, the server may be a standby."""
    try:
        yield connection
    except psycopg.Error as error:
        if is_outage(error) and _is_idle(connection):
            connection.close()
        raise


def _is_idle(connection: psycopg.Connection[Any]) -> bool:
    return connection.info.transaction_status == TransactionStatus.IDLE


def _connect(url: str) -> psycopg.Connection[Any]:
    try:
        # Behind PgBouncer, a prepared statement may be on another connection.
        return psycopg.connect(
            url, autocommit=True, prepare_threshold=None, connect_timeout=_CONNECT_TIMEOUT_S, client_encoding="utf8"
        )
    except psycopg.ProgrammingError as error:
        raise Unusable(f"{str(error).strip()}. Give tables.register a URL with only the parameters of libpq.") from None
