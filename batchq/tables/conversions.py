"""Asks a model's types, in a worker, whether they would store the cells of new and changed records as they are."""

from collections.abc import Collection
from itertools import batched
from typing import Any

from psycopg import Cursor, adapters, pq

from batchq.tables.columns import to_json
from batchq.tables.layout import Layout, Row
from batchq.tables.models.model import Model

_COMPUTED = "column {}: only an instance of the model can compute it. Give a slug its value, or write a batch handler"
#: Django replaces these loaders with ones that leave JSON as text, and take the session's zone for UTC.
_LOADERS: Any = {one: adapters.get_loader(adapters.types[one].oid, pq.Format.TEXT) for one in ("jsonb", "timestamptz")}


def checked_columns(model: Model) -> set[str]:
    return model.converters.keys() | model.late_choices.keys()


def model_objections(
    model: Model, layout: Layout, cursor: Cursor[Any], names: Collection[str], rows: dict[int, Row]
) -> dict[int, str]:
    """Find the rows with a new or changed cell that the model would not store, or without one that it needs."""
    given = {name: one for name, one in layout.named(names).items() if one.name in checked_columns(model)}
    lacking = model.computed - {one.name for one in given.values()}
    if not (given or lacking):
        return {}
    # A stored hash would not survive its conversion, but a row may repeat it.
    cells = "".join(
        f', s."{name}", ROW(s."{name}")::record *<> ROW(t.{one.sql}::{one.type})::record' for name, one in given.items()
    )
    columns = layout.named([*layout.key, *given])
    query = f"""SELECT s."#", {layout.is_new}{cells} FROM {layout.source(columns, '"#" int')}
        LEFT JOIN {layout.sql} t ON {layout.same_key}"""
    for kind, loader in _LOADERS.items():
        cursor.adapters.register_loader(kind, loader)
    choices = {one.name: listed() for one in given.values() if (listed := model.late_choices.get(one.name))}
    data = to_json([{name: row[name] for name in columns} | {"#": index} for index, row in rows.items()])
    refused = {}
    for index, is_new, *found in cursor.execute(query, [data]):
        if is_new and lacking:
            refused[index] = _COMPUTED.format(min(lacking))
        for one, (cell, differs) in zip(given.values(), batched(found, 2, strict=True), strict=True):
            if one.name in model.computed and not cell and (is_new or differs):
                refused[index] = _COMPUTED.format(one.name)
            elif differs and (why := one.objection(cell, model.converters.get(one.name), choices.get(one.name))):
                refused[index] = f"column {one.name}: {why}"
    return refused
