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

    @abstractmethod
    def after_partial_commit(self, rolled_back: CommitWatcher) -> None:
        """Called when a transaction ends without this work, although an inner one has committed."""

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
        #: Work whose inner transaction has committed. This keeps it alive if a savepoint drops its hook.
        self._partly_committed: dict[Watched, None] = {}
        self._connection = connection
        # A transaction that is already open may have changed data.
        self.has_seen_write: bool = connection.in_atomic_block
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

    def ends_with(self, other: CommitWatcher) -> bool:
        """Whether Django opens a transaction on both for each request, and ends one right after the other."""
        return all(one._connection.settings_dict["ATOMIC_REQUESTS"] for one in (self, other))

    def has_written(self) -> bool:
        from django.db import Error

        if not self.has_seen_write and not self._has_asked and self._connection.vendor == "postgresql":
            try:
                with self._connection.cursor() as cursor:
                    cursor.execute(HAS_WRITTEN_SQL)
                    [self.has_seen_write] = cursor.fetchone()
            except Error:
                return False  # The transaction has failed, so it will commit nothing.
            self._has_asked = True
        return self.has_seen_write

    def _execute(self, execute: Callable[..., Any], sql: Any, *rest: Any) -> Any:
        self._has_asked = False
        if not self.has_seen_write and self._connection.in_atomic_block:
            self.has_seen_write = isinstance(sql, str) and WRITE_STATEMENT.match(sql) is not None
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
        for one in waiting:
            del one.hooks[self]
            for other in one.hooks:
                other._partly_committed[one] = None
        self._end()

    def rollback(self) -> None:
        try:
            self._rollback()
        finally:
            self._end()

    def _end(self) -> None:
        try:
            for one in self._partly_committed:
                if self in one.hooks:
                    one.after_partial_commit(self)
        finally:
            self.waiting, self._partly_committed = [], {}
            self.has_seen_write = self._has_asked = False
