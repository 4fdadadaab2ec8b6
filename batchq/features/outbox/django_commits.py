"""Finds out which of several Django transactions have changed data, just before each commits.

Django has no hook before a commit, so `CommitWatcher` wraps the `commit` method of a connection.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any
from weakref import ref

from batchq.features.outbox.table import HAS_WRITTEN_SQL
from batchq.integrations.sqlalchemy import WRITE_STATEMENT

_ATTRIBUTE = "_batchq_commit_watcher"


class Watched(ABC):
    """Work that follows the open transactions of some connections. A rollback of any of them ends it."""

    def __init__(self, connections: Sequence[Any]) -> None:
        #: The transactions that have not committed. Django drops the hook of one that is rolled back.
        self.hooks: dict[CommitWatcher, ref[Callable[[], None]]] = {}
        self._has_ended = False
        for connection in connections:
            watcher, hook = CommitWatcher.of(connection), partial(self._on_commit)
            connection.on_commit(hook)
            self.hooks[watcher] = ref(hook)
            watcher.waiting.append(ref(self))

    @abstractmethod
    def before_commit(self, committing: CommitWatcher, others: Sequence[CommitWatcher]) -> None:
        """Called inside each transaction, with those that are still open. An exception rolls it back."""

    @abstractmethod
    def after_commits(self) -> None:
        """Called once all transactions have committed."""

    @property
    def is_rolled_back(self) -> bool:
        return any(hook() is None for hook in self.hooks.values())

    def _on_commit(self) -> None:
        if not self.hooks and not self._has_ended:
            self._has_ended = True
            self.after_commits()


class CommitWatcher:
    """Follows the transactions of one connection."""

    def __init__(self, connection: Any) -> None:
        self.alias: str = connection.alias
        self.waiting: list[ref[Watched]] = []
        self._connection = connection
        # A transaction that is already open may have changed data.
        self._has_written: bool = connection.in_atomic_block
        self._has_asked = False
        self._commit, self._rollback = connection.commit, connection.rollback
        connection.commit, connection.rollback = self.commit, self.rollback
        # `connection.execute_wrapper()` removes the last item when its block ends.
        connection.execute_wrappers.insert(0, self._execute)

    @classmethod
    def of(cls, connection: Any) -> CommitWatcher:
        watcher: CommitWatcher | None = vars(connection).get(_ATTRIBUTE)
        if watcher is None:
            watcher = vars(connection)[_ATTRIBUTE] = cls(connection)
        return watcher

    @staticmethod
    def has_waiting(connection: Any) -> bool:
        watcher = vars(connection).get(_ATTRIBUTE)
        return watcher is not None and any(one() is not None for one in watcher.waiting)

    def has_written(self) -> bool:
        from django.db import Error

        if not self._has_written and not self._has_asked and self._connection.vendor == "postgresql":
            try:
                with self._connection.cursor() as cursor:
                    cursor.execute(HAS_WRITTEN_SQL)
                    [self._has_written] = cursor.fetchone()
            except Error:
                return False  # The transaction has failed, so it will commit nothing.
            self._has_asked = True
        return self._has_written

    def _execute(self, execute: Callable[..., Any], sql: Any, *rest: Any) -> Any:
        self._has_asked = False
        if not self._has_written and self._connection.in_atomic_block:
            self._has_written = isinstance(sql, str) and WRITE_STATEMENT.match(sql) is not None
        return execute(sql, *rest)

    def commit(self) -> None:
        if self._connection.in_atomic_block:
            self._commit()  # Raises Django's error for a commit inside atomic().
        waiting = [one for weak in self.waiting if (one := weak()) is not None and not one.is_rolled_back]
        try:
            for one in waiting:
                one.before_commit(self, [other for other in one.hooks if other is not self])
        except BaseException:
            # atomic() rolls back only after a DatabaseError.
            self.rollback()
            raise
        self._commit()
        self._reset()
        for one in waiting:
            del one.hooks[self]

    def rollback(self) -> None:
        self._rollback()
        self._reset()

    def _reset(self) -> None:
        self.waiting, self._has_written, self._has_asked = [], False, False
