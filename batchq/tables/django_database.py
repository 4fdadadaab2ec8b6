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
        # A backend can prepare its session for each cursor, as django-tenants does to choose the schema.
        database.cursor().close()
    except Error as error:
        raise error.__cause__ or error from None
    return database.connection


def generic_referrers(meta: Any) -> list[tuple[str, str]]:
    """Return a query for each `GenericRelation` of a model. See `Model.referrers`."""
    return [_generic_referrer(meta, one) for one in meta.private_fields if one.one_to_many]


def _generic_referrer(meta: Any, relation: Any) -> tuple[str, str]:
    other = relation.related_model._meta
    own = meta.concrete_model._meta if relation.for_concrete_model else meta
    kind = other.get_field(relation.content_type_field_name)
    object_id = other.get_field(relation.object_id_field_name)
    cast = "::text" if object_id.get_internal_type() in ("CharField", "TextField") else ""
    table = object_id.model._meta.db_table.strip('"')
    query = f"""
        SELECT FROM "{table}" c JOIN django_content_type k ON k.id = c."{kind.column}"
        WHERE c."{object_id.column}" = t."{meta.pk.column}"{cast}
        AND (k.app_label, k.model) = ('{own.app_label}', '{own.model_name}')"""
    return f"records of {other.label}", query
