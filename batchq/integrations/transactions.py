"""Finds the database transactions that the calling code has open, and reports how they end."""

from __future__ import annotations

import sys
import weakref
from bisect import bisect_left
from collections.abc import Callable
from typing import Any, Protocol

from batchq.integrations import sqlalchemy_db
from batchq.integrations.django import is_loaded as has_django


class AppTransaction(Protocol):
    """The work that an open transaction has done so far."""

    @property
    def is_committed(self) -> bool | None:
        """True after a commit, False after a rollback, and None until then."""
        ...


class _DjangoTransaction:
    def __init__(self, connection: Any, on_commit: Callable[[], object]) -> None:
        self._connection = connection
        self._has_fired = False
        # TestCase wraps a test in transactions that never commit. The outermost block inside them stands for a commit.
        self._test_depth = _test_depth(connection)
        self._savepoints = connection.savepoint_ids[: self._test_depth]

        def fire() -> None:
            self._has_fired = True
            on_commit()

        self._callback = weakref.ref(fire)
        connection.on_commit(fire)

    @property
    def is_committed(self) -> bool | None:
        # Django drops the callbacks of a transaction or savepoint that is rolled back.
        is_dropped = self._callback() is None
        if self._has_fired or is_dropped:
            return self._has_fired
        if self._test_depth and self._connection.savepoint_ids[: self._test_depth] != self._savepoints:
            return True
        return None


def _test_depth(connection: Any) -> int:
    return sum(getattr(block, "_from_testcase", False) for block in connection.atomic_blocks)


def _django_connections() -> list[Any]:
    """Return this thread's connections that are inside an atomic() block of the application."""
    connections = sys.modules["django.db"].connections.all(initialized_only=True) if has_django() else []
    return [one for one in connections if one.in_atomic_block and len(one.atomic_blocks) > _test_depth(one)]


def open_transactions(on_commit: Callable[[], object]) -> list[AppTransaction]:
    """Return the running job's transactions. `on_commit` is called after each of Django's commits."""
    return [*(_DjangoTransaction(one, on_commit) for one in _django_connections()), *sqlalchemy_db.open_transactions()]


def after_django_commit(callback: Callable[[], object]) -> None:
    """Call `callback` once every open transaction has committed, on whichever database."""
    from django.db import transaction

    connections = _django_connections()
    if len(connections) < 2:
        transaction.on_commit(callback, using=connections[0].alias if connections else None)
        return

    def check() -> None:
        if transactions and all(one.is_committed for one in transactions):
            transactions.clear()
            callback()

    transactions = [_DjangoTransaction(one, check) for one in connections]


def in_last_django_transaction(callback: Callable[[str | None], object]) -> None:
    """Call `callback` inside the open transaction that ends last, once all others have committed.

    It gets the alias of that database, or None if no transaction is open.
    """
    connections = _django_connections()
    if len(connections) < 2:
        callback(connections[0].alias if connections else None)
        return

    def check() -> None:
        match [(connection, one) for connection, one in transactions if not one.is_committed]:
            case [(connection, one)] if one.is_committed is None and not connection.needs_rollback:
                transactions.clear()
                callback(connection.alias)

    transactions = [(one, _DjangoTransaction(one, check)) for one in connections]
    for connection in connections:
        _move_ahead(connection.run_on_commit)


def _move_ahead(hooks: list[Any]) -> None:
    """Run the newest commit hook before the application's, because Django skips the rest once one of them raises."""
    hook = hooks.pop()
    hook[1].runs_first = True
    hooks.insert(bisect_left(hooks, True, key=lambda other: not hasattr(other[1], "runs_first")), hook)
