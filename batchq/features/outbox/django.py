"""The outbox in Django's databases. Django is imported only once an app has one."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary, ref

from batchq.client.refs import DeferredJob
from batchq.features.outbox import sender, tables_of
from batchq.features.outbox.django_commits import CommitWatcher, Watched
from batchq.features.outbox.location import LocatedTable, Location
from batchq.features.outbox.table import NAME, Parameters
from batchq.integrations.django import after_commit, connections_in_transaction, is_in_test_case

_PLACEHOLDER = re.compile(r"(?<![\w\"`]):(\w+)")

#: By connection, the entries to send. Django drops an entry's callback on a rollback, and the reference ends with it.
_unsent: WeakKeyDictionary[Any, list[ref[sender.OutboxEntry]]] = WeakKeyDictionary()


class DjangoTable(LocatedTable):
    """Uses the calling thread's connection to the database with that alias."""

    def __init__(self, alias: str, locations: dict[str | None, Location] | None = None) -> None:
        super().__init__(alias, NAME, {} if locations is None else locations)

    @property
    def connection(self) -> Any:
        from django.db import connections

        return connections[self.database]

    @property
    def dialect(self) -> str:
        return str(self.connection.vendor)

    @property
    def configured_name(self) -> str:
        return str(self.connection.settings_dict["NAME"])

    def open(self) -> DjangoTable:
        from django.db import connections

        connection = connections.create_connection(self.database)
        # Django's pool would open four connections. Without autocommit, a relay would never see new rows.
        options = {name: value for name, value in connection.settings_dict["OPTIONS"].items() if name != "pool"}
        connection.settings_dict = connection.settings_dict | {"OPTIONS": options, "AUTOCOMMIT": True}
        connections[self.database] = connection
        table = DjangoTable(self.database, self.locations)
        table.is_own = True
        return table

    def execute(self, sql: str, parameters: Sequence[Parameters]) -> Sequence[Sequence[Any]]:
        from django.db import transaction

        if parameters[0]:
            sql = _PLACEHOLDER.sub(r"%(\1)s", sql.replace("%", "%%"))
        is_many = len(parameters) > 1
        lowers_isolation = self.connection.get_autocommit() and self._has_strict_isolation(is_atomic=is_many)
        block = transaction.atomic(self.database) if is_many or lowers_isolation else nullcontext()
        with block, self.connection.cursor() as cursor:
            if lowers_isolation:
                cursor.execute("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
            if is_many:
                cursor.executemany(sql, parameters)
                return []
            cursor.execute(sql, parameters[0] or None)
            return cursor.fetchall() if cursor.description else []

    def _has_strict_isolation(self, *, is_atomic: bool) -> bool:
        """Whether a statement of batchq's own could make the application's transactions fail to serialize."""
        if self.dialect != "postgresql":
            return False
        # Django's option applies only to atomic() blocks.
        if is_atomic and "isolation_level" in self.connection.settings_dict["OPTIONS"]:
            return True
        return self.locations.get(self.configured_name, Location()).isolation != "read committed"

    def close(self) -> None:
        from django.db import Error

        with suppress(Error):
            self.connection.close()


def enqueue_on_commit(job: DeferredJob[Any]) -> None:
    tables = {table.database: table for table in tables_of(job.producer) if isinstance(table, DjangoTable)}
    if not tables or job.producer.temporary_reader is not None:
        after_commit(job.send)
        return
    if job.producer.harness is not None:
        after_commit(partial(sender.send_simulated, job))
        return
    entry, default = sender.prepare(job), next(iter(tables.values()))
    match connections_in_transaction():
        case []:
            _write_now(default, entry)
        case [connection] if connection.alias in tables and not CommitWatcher.has_waiting(connection):
            _write_now(tables[connection.alias], entry)
        case connections if any(map(is_in_test_case, connections)):
            after_commit(partial(_write_and_send, default, entry))
        case connections:
            _Undecided(entry, tables, connections)


def _write_now(table: DjangoTable, entry: sender.OutboxEntry) -> None:
    """Write the row in the database's open transaction, or in one of its own."""
    from django.db.transaction import TransactionManagementError

    connection = table.connection
    if not connection.in_atomic_block and not connection.get_autocommit():
        raise TransactionManagementError("enqueue_on_commit() needs atomic() while autocommit is off.")
    _insert(table, entry)
    connection.on_commit(partial(_send, table, entry))


def _write_and_send(table: DjangoTable, entry: sender.OutboxEntry) -> None:
    table.insert([entry.row])
    sender.send(table, [entry])


class _Undecided(Watched):
    """A job whose row waits for a commit, because it is not yet known which transaction holds its data.

    The row goes into the last transaction that has changed data. If an outer one is then rolled back, it is deleted.
    """

    def __init__(self, entry: sender.OutboxEntry, tables: dict[str, DjangoTable], connections: Sequence[Any]) -> None:
        super().__init__(connections)
        self._entry = entry
        self._tables = tables
        self._table: DjangoTable | None = None
        #: The transaction that took the row.
        self._writer: CommitWatcher | None = None
        #: A database without an outbox in which data was changed.
        self._changed_alias: str | None = None

    def before_commit(self, committing: CommitWatcher, others: Sequence[CommitWatcher]) -> None:
        if self._table is not None:
            return
        if not committing.has_written():
            if not others and (self._changed_alias is None or committing.alias in self._tables):
                # No transaction holds both data and an outbox, so the job is written as it is outside a transaction.
                self._write(next(iter(self._tables.values())))
        elif committing.alias not in self._tables:
            self._changed_alias = committing.alias
        elif not any(self._must_wait_for(other, committing) for other in others):
            self._write(self._tables[committing.alias])
            self._writer = committing
        if not others and self._writer is None and self._changed_alias is not None:
            sender.warn_of_missing_table(self._changed_alias)

    def _must_wait_for(self, other: CommitWatcher, committing: CommitWatcher) -> bool:
        return (other.alias in self._tables or not other.ends_with(committing)) and other.has_written()

    def after_partial_commit(self, rolled_back: CommitWatcher) -> None:
        table, writer = self._table, self._writer
        if table is None or writer is None or writer in self.hooks:
            return
        # A request's other transaction is rolled back if a commit hook fails. The view's data is committed by then.
        if rolled_back.has_seen_write or not rolled_back.ends_with(writer):
            self._writer = None
            sender.discard(table, self._entry)

    def _write(self, table: DjangoTable) -> None:
        _insert(table, self._entry)
        self._table = table

    def after_commits(self) -> None:
        if self._table is not None:
            _send(self._table, self._entry)
        else:
            self._entry.deferred.send()


def _insert(table: DjangoTable, entry: sender.OutboxEntry) -> None:
    table.insert([entry.row])
    unsent = _unsent.setdefault(table.connection, [])
    # Keep the list short if transactions only ever roll back.
    while unsent and unsent[-1]() is None:
        unsent.pop()
    unsent.append(ref(entry))


def _send(table: DjangoTable, keep_alive: sender.OutboxEntry) -> None:
    """Send the connection's unsent jobs.

    The first callback of a transaction sends all, so that they share their queries.
    """
    sender.send(table, [entry for one in _unsent.pop(table.connection, []) if (entry := one()) is not None])
