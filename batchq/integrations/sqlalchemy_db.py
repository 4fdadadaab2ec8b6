"""Follows the SQLAlchemy transactions in which a job has made changes.

SQLAlchemy also opens a transaction for a read, and may keep it for the whole job. Those do not count.
"""

from __future__ import annotations

import re
import sys
from contextvars import ContextVar
from functools import cache
from typing import Any

from batchq.core.middleware import AsyncNext, Invocation, Middleware, Next

_WRITE = re.compile(
    r"\s*(?:(?:/\*.*?\*/|--[^\n]*\n)\s*)*+(?:with\b.*?\b(?:insert|update|delete)|insert|update|delete|merge|replace"
    r"|copy|call|create|alter|drop|truncate)\b",
    re.IGNORECASE | re.DOTALL,
)


class Changes:
    """The changes of one connection or session since its last commit or rollback."""

    def __init__(self, transaction: Any = None) -> None:
        self._transaction = transaction
        self.outcome: bool | None = None

    @property
    def is_committed(self) -> bool | None:
        # A connection announces its commit beforehand. The transaction stays active until the commit has ended.
        is_committing = self.outcome and self._transaction is not None and self._transaction.is_active
        return None if is_committing else self.outcome


#: The connections and sessions that the running job has used, and their latest changes.
_used: ContextVar[dict[Any, Changes]] = ContextVar("batchq.sqlalchemy")


class SqlAlchemyTransactions(Middleware):
    """The middleware that workers add when SQLAlchemy is loaded."""

    def call(self, call_next: Next, invocation: Invocation) -> Any:
        _begin_job()
        return call_next(invocation)

    async def acall(self, call_next: AsyncNext, invocation: Invocation) -> Any:
        _begin_job()
        return await call_next(invocation)


def is_loaded() -> bool:
    # Another thread may still be importing the package, which defines its version last.
    return hasattr(sys.modules.get("sqlalchemy"), "__version__")


def open_transactions() -> list[Changes]:
    """Return the running job's uncommitted changes, including objects that a session has not flushed."""
    used = _used.get(None) or {}
    return [
        changes
        for owner, changes in list(used.items())
        if changes.outcome is None and (not hasattr(owner, "dirty") or owner.new or owner.deleted or owner.dirty)
    ]


def _begin_job() -> None:
    _listen()
    _used.set({})


@cache
def _listen() -> None:
    from sqlalchemy import event
    from sqlalchemy.engine import Engine
    from sqlalchemy.orm import Session

    event.listen(Engine, "after_cursor_execute", _on_statement)
    event.listen(Engine, "commit", lambda connection: _end(connection, committed=True))
    event.listen(Engine, "rollback", lambda connection: _end(connection, committed=False))
    event.listen(Engine, "rollback_savepoint", _on_savepoint_rollback)
    event.listen(Engine, "handle_error", _on_error)
    event.listen(Session, "after_transaction_create", _on_session_begin)
    event.listen(Session, "after_commit", _on_session_commit)
    event.listen(Session, "after_soft_rollback", _on_session_rollback)
    event.listen(Session, "after_transaction_end", _on_session_end)


def _current(owner: Any) -> Changes | None:
    used = _used.get(None)
    return None if used is None else used.get(owner)


def _begin(owner: Any, transaction: Any = None) -> None:
    if (used := _used.get(None)) is not None:
        for ended in [key for key, changes in list(used.items()) if changes.is_committed is not None]:
            used.pop(ended, None)
        used[owner] = Changes(transaction)


def _end(owner: Any, *, committed: bool) -> bool:
    """Return whether there were open changes."""
    if (changes := _current(owner)) is None or changes.outcome is not None:
        return False
    changes.outcome = committed
    return True


def _on_statement(connection: Any, cursor: object, statement: str, *rest: object) -> None:
    changes = _current(connection)
    is_known = changes is not None and changes.outcome is None
    if not is_known and _WRITE.match(statement) and not connection._is_autocommit_isolation():
        _begin(connection, connection.get_transaction())


def _on_savepoint_rollback(connection: Any, *rest: object) -> None:
    """Some of the changes are lost, and the others still wait for the commit."""
    if _end(connection, committed=False):
        _begin(connection, connection.get_transaction())


def _on_error(context: Any) -> None:
    changes = None if context.connection is None else _current(context.connection)
    if changes is not None and changes.outcome and changes.is_committed is None:
        changes.outcome = False


def _on_session_begin(session: Any, transaction: Any) -> None:
    if transaction.parent is None:
        _begin(session)


def _on_session_commit(session: Any) -> None:
    if not session.in_nested_transaction():
        _end(session, committed=True)


def _on_session_rollback(session: Any, transaction: Any) -> None:
    if transaction.nested and _end(session, committed=False):
        _begin(session)


def _on_session_end(session: Any, transaction: Any) -> None:
    if transaction.parent is None:
        _end(session, committed=False)
