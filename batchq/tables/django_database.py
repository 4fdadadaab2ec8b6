"""The database of a Django model: its connection, and the relations for which it has no foreign key."""

from typing import Any

from batchq.errors import ConfigError


def database_of(table: Any) -> Any:
    from django.db import connections, router

    return connections[router.db_for_write(table)]


def django_connection(table: Any) -> Any:
    """Raises ConfigError, or an error of psycopg."""
    from django.db import Error

    database = database_of(table)
    if database.vendor != "postgresql":
        raise ConfigError(f"tables.register: {table._meta.label} is not in PostgreSQL. Write a batch handler for it.")
    if database.connection is not None and database.connection.closed:
        database.close()
    try:
        database.ensure_connection()
    except Error as error:
        raise error.__cause__ or error from None
    return database.connection
