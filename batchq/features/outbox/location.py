"""Makes producers write to the table that the relay reads.

An application can point its connection at another schema, with `SET search_path` or `USE`. Statements therefore name
the schema in which a new connection, such as the relay's, finds the table.
"""

import threading
from abc import abstractmethod
from collections.abc import Callable, Iterable
from concurrent.futures import Future, wait
from contextlib import closing
from contextvars import Context
from typing import NamedTuple

from batchq.features.outbox.table import OutboxTable, StoredCall

#: How long a query on a new connection may take.
TIMEOUT_S = 10.0

_POSTGRESQL = """
SELECT (SELECT quote_ident(nspname) FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
        WHERE c.oid = to_regclass(:name)),
       quote_ident(current_schema()),
       (SELECT setting = reset_val FROM pg_settings WHERE name = 'search_path') AND current_user = session_user,
       current_setting('transaction_read_only') = 'on',
       current_setting('default_transaction_isolation')
"""


class Location(NamedTuple):
    """Where one connection finds the table."""

    #: Quoted for SQL. If the table does not exist, this is the schema in which it would be created.
    schema: str | None = None
    exists: bool = True
    #: Whether the connection still has the schema that it was opened with.
    is_unchanged: bool = True
    is_read_only: bool = False
    #: PostgreSQL's default isolation level.
    isolation: str = "read committed"


class LocatedTable(OutboxTable):
    """A table in an application's database. Objects for the same table share `locations`."""

    #: Whether `name` includes a schema.
    is_qualified = False
    #: Whether the connection is batchq's own, so that the application has not changed it.
    is_own = False

    def __init__(self, database: str, name: str, locations: dict[str | None, Location]) -> None:
        super().__init__(database, name)
        self.locations = locations

    @property
    @abstractmethod
    def dialect(self) -> str:
        """Such as "postgresql" or "sqlite". MariaDB is "mysql"."""

    @property
    @abstractmethod
    def configured_name(self) -> str | None:
        """The database's name in the connection settings. Test runners change it."""

    @property
    def has_relay_settings(self) -> bool:
        """Whether the connection was opened with the same settings as the relay's."""
        return True

    @abstractmethod
    def open(self) -> LocatedTable: ...

    def sql_name(self) -> str:
        schema = None if self.is_qualified else self.location().schema
        return f"{schema}.{self.name}" if schema else self.name

    def location(self) -> Location:
        """Return where the relay finds the table. A process looks that up once."""
        if self.dialect not in ("postgresql", "mysql"):
            return Location()
        if (found := self.locations.get(self.configured_name)) is None:
            found = self.read_location() if self.has_relay_settings else None
            if found is None or not (found.is_unchanged or self.is_own):
                found = self.on_new_connection(LocatedTable.read_location)
            if found.exists:
                self.locations[self.configured_name] = found
        return found

    def read_location(self) -> Location:
        if self.dialect == "postgresql":
            [(schema, current, *others)] = self.execute(_POSTGRESQL, [{"name": self.name}])
            return Location(schema or current, schema is not None, *others)
        if self.dialect == "mysql":
            [(name, read_only)] = self.execute("SELECT DATABASE(), CAST(@@read_only AS CHAR)", [{}])
            schema = name and f"`{name.replace('`', '``')}`"
            return Location(
                schema, is_unchanged=name == self.configured_name, is_read_only=read_only not in ("0", "OFF")
            )
        return Location()

    def on_new_connection[T](self, query: Callable[[LocatedTable], T]) -> T:
        return result_of(start_query(self, query), TIMEOUT_S)

    def may_have(self, call_key: str) -> bool:
        try:
            return result_of(start_query(self, lambda own: own.has(call_key)), TIMEOUT_S)
        except Exception:  # noqa: BLE001 - each driver has its own errors
            return True

    def insert(self, rows: Iterable[StoredCall]) -> None:
        name = self.name
        try:
            name = self.sql_name()
            super().insert(rows)
        except Exception as error:
            error.add_note(
                f"batchq could not write a job to {name} in {self.database}, the outbox table that pools read. "
                "Create that table, in a schema that all tenants share, and configure no outbox for a read replica."
            )
            raise


def start_query[T](table: LocatedTable, query: Callable[[LocatedTable], T]) -> Future[T]:
    """Run a query on a new connection, in a thread that has none of the caller's state, such as its tenant."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            with closing(table.open()) as own:
                result = query(own)
        except Exception as error:  # noqa: BLE001 - each driver has its own errors
            future.set_exception(error)
        else:
            future.set_result(result)

    # A daemon, because the database may hang.
    threading.Thread(target=Context().run, args=(run,), name="batchq-outbox-query", daemon=True).start()
    return future


def result_of[T](future: Future[T], timeout_s: float) -> T:
    if not wait([future], timeout_s).done:
        raise TimeoutError(f"the database gave no answer within {timeout_s:g} s")
    return future.result()
