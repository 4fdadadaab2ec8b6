"""Deletes records, but none that others refer to."""

from typing import Any

from psycopg import Cursor

from batchq.core.handlers.tables import RowRefused
from batchq.tables.columns import to_json
from batchq.tables.layout import Layout, Row
from batchq.tables.models.model import Model
from batchq.tables.refusals import run_for_rows

#: The `Model.referrers` for the foreign keys that would delete or change other records.
_CASCADES = """
    SELECT concat('records in ', conrelid::regclass, CASE WHEN is_hidden THEN ' that row-level security hides may' END),
    CASE WHEN is_hidden THEN 'SELECT' ELSE format('SELECT FROM %s c WHERE %s', conrelid::regclass, (
        SELECT string_agg(format('c.%I = t.%I', c.attname, t.attname), ' AND ') FROM unnest(conkey, confkey) k(c, t)
        JOIN pg_attribute c ON (c.attrelid, c.attnum) = (conrelid, k.c)
        JOIN pg_attribute t ON (t.attrelid, t.attnum) = (confrelid, k.t))) END
    FROM pg_constraint, row_security_active(conrelid) is_hidden
    WHERE confrelid = $1::text::regclass AND confdeltype IN ('c', 'n', 'd')"""


def delete(model: Model, layout: Layout, cursor: Cursor[Any], keys: list[Row]) -> dict[int, str]:
    """Return the reasons for the records that stay, by index. Raises RowRefused, which must cause a rollback."""
    referrers = [*cursor.execute(_CASCADES, [layout.sql]).fetchall(), *model.referrers()]
    columns = layout.named(layout.key)
    numbered = to_json([key | {"#": index} for index, key in enumerate(keys)])
    chosen = f"{layout.sql} t JOIN {layout.source(columns, '"#" int')} ON {layout.same_key} WHERE {layout.scope}"

    def select(clause: str = "") -> list[int]:
        return [index for (index,) in cursor.execute(f'SELECT s."#" FROM {chosen} {clause}', [numbered])]

    def statement(json: str) -> str:
        source = layout.source(columns, json=json)
        return f"DELETE FROM {layout.sql} t USING {source} WHERE {layout.same_key} AND {layout.scope}"

    if referrers:
        # A DELETE that waits for the application's transaction would not see the references that this adds.
        select("FOR UPDATE OF t")
    refused: dict[int, str] = {}
    waiting = list(range(len(keys)))
    # In a tree, the records that refer to one may be deleted in an earlier round.
    while waiting:
        referred = {index: others for others, query in referrers for index in select(f"AND EXISTS ({query})")}
        free = [index for index in waiting if index not in referred]
        records, reasons = run_for_rows(cursor, layout, statement, [keys[index] for index in free])
        refused |= {free[place]: reason for place, reason in reasons.items()}
        waiting = list(referred)
        if not records:
            break
    refused |= {index: f"the record is not removed, because {referred[index]} refer to it" for index in waiting}
    if not refused.keys() >= set(select()):
        raise RowRefused("the record is not removed, because a trigger or a policy has kept it")
    return refused
