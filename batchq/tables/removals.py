"""Deletes records, but none that others refer to."""

from typing import Any

from psycopg import Cursor

from batchq.core.handlers.tables import RowRefused
from batchq.tables.columns import to_json
from batchq.tables.layout import Layout, Row
from batchq.tables.models.model import Model
from batchq.tables.refusals import run_for_rows

#: For each foreign key that would delete or change other records, SQL that names those if the record `t` may have any.
_CASCADES = """
    SELECT CASE WHEN row_security_active(conrelid)
    THEN quote_literal(format('records in %s that row-level security hides may', conrelid::regclass))
    ELSE format('(SELECT %L FROM %s c WHERE %s LIMIT 1)', 'records in ' || conrelid::regclass, conrelid::regclass, (
        SELECT string_agg(format('c.%I = t.%I', c.attname, t.attname), ' AND ') FROM unnest(conkey, confkey) k(c, t)
        JOIN pg_attribute c ON (c.attrelid, c.attnum) = (conrelid, k.c)
        JOIN pg_attribute t ON (t.attrelid, t.attnum) = (confrelid, k.t))) END
    FROM pg_constraint WHERE confrelid = $1::text::regclass AND confdeltype IN ('c', 'n', 'd')"""


def delete(model: Model, layout: Layout, cursor: Cursor[Any], keys: list[Row]) -> dict[int, str]:
    """Return the reasons for the records that stay, by index. Raises RowRefused, which must cause a rollback."""
    referrers = [query for (query,) in cursor.execute(_CASCADES, [layout.sql]).fetchall()]
    referrers += model.referrers()
    referrer = f"coalesce({', '.join([*referrers, 'NULL'])})"
    columns = layout.named(layout.key)
    numbered = to_json([key | {"#": index} for index, key in enumerate(keys)])
    chosen = f"{layout.sql} t JOIN {layout.source(columns, '"#" int')} ON {layout.same_key} WHERE {layout.scope}"
    if referrers:
        # A DELETE that waits for the application's transaction would not see the references that this adds.
        cursor.execute(f"SELECT FROM {chosen} FOR UPDATE OF t", [numbered])

    def statement(json: str) -> str:
        # Without CASE, PostgreSQL could look for the referrers of every record in the table.
        return f"""
            DELETE FROM {layout.sql} t USING {layout.source(columns, json=json)}
            WHERE {layout.same_key} AND {layout.scope} AND CASE WHEN {layout.same_key} THEN {referrer} END IS NULL"""

    while True:
        records, refused = run_for_rows(cursor, layout, statement, keys)
        kept = dict(cursor.execute(f'SELECT s."#", {referrer} FROM {chosen}', [numbered]).fetchall())
        # The records that referred to these may have been deleted just now.
        unexplained = [index for index, others in kept.items() if others is None and index not in refused]
        if not unexplained:
            break
        if not records:
            raise RowRefused("the record is not removed, because a trigger or a policy has kept it")
    for index, others in kept.items():
        refused.setdefault(index, f"the record is not removed, because {others} refer to it")
    return refused
