"""The outbox in Django's databases. Django is imported only once an app has one."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary, ref

from batchq.client.refs import DeferredJob
from batchq.features.outbox import sender, tables_of
from batchq.features.outbox.table import OutboxTable, Parameters
from batchq.integrations.django import after_commit, in_last_transaction

#: By connection, the entries to send. Django drops an entry's callback on a rollback, and the reference ends with it.
_unsent: WeakKeyDictionary[Any, list[ref[sender.OutboxEntry]]] = WeakKeyDictionary()


class DjangoTable(OutboxTable):
    """Uses the calling thread's connection to the database with that alias."""

    @property
    def connection(self) -> Any:
        from django.db import connections

        return connections[self.database]

    def execute(self, sql: str, parameters: Sequence[Parameters]) -> Sequence[Sequence[Any]]:
        from django.db import transaction

        connection, sql = self.connection, re.sub(r":(\w+)", r"%(\1)s", sql)
        if not connection.in_atomic_block and not connection.get_autocommit():
            # With AUTOCOMMIT = False, a relay would never commit or see new rows. Producers do not get here.
            connection.set_autocommit(True)
        with connection.cursor() as cursor:
            if len(parameters) > 1:
                with transaction.atomic(self.database):
                    cursor.executemany(sql, parameters)
                return []
            cursor.execute(sql, parameters[0] or None)
            return cursor.fetchall() if cursor.description else []

    def close(self) -> None:
        from django.db import Error

        with suppress(Error):
            self.connection.close()


def enqueue_on_commit(job: DeferredJob[Any]) -> None:
    tables = [table for table in tables_of(job.producer) if isinstance(table, DjangoTable)]
    if not tables:
        after_commit(job.send)
    elif job.producer.harness is not None:
        after_commit(partial(sender.send_simulated, job))
    else:
        in_last_transaction(partial(_write, sender.prepare(job), tables))


def _write(entry: sender.OutboxEntry, tables: Sequence[DjangoTable], alias: str | None) -> None:
    """Write the row in that database's transaction, or with None in a transaction of its own."""
    from django.db import transaction

    table = next((one for one in tables if alias in (one.database, None)), None)
    if table is None:
        sender.warn_of_missing_table(alias)
        transaction.on_commit(entry.deferred.send, using=alias)
        return
    connection = table.connection
    if alias is None and not connection.in_atomic_block and not connection.get_autocommit():
        raise transaction.TransactionManagementError("enqueue_on_commit() needs atomic() while autocommit is off.")
    table.insert([entry.row])
    unsent = _unsent.setdefault(connection, [])
    # Keep the list short if transactions only ever roll back.
    while unsent and unsent[-1]() is None:
        unsent.pop()
    unsent.append(ref(entry))
    connection.on_commit(partial(_send, table, entry))


def _send(table: DjangoTable, keep_alive: sender.OutboxEntry) -> None:
    """The first callback of a transaction sends all its jobs, so that they share their queries."""
    sender.send(table, [entry for one in _unsent.pop(table.connection, []) if (entry := one()) is not None])
