"""Asks a model, in a worker, whether it would store the cells of new and changed records as they are."""

from collections.abc import Collection, Iterator
from contextlib import suppress
from datetime import datetime
from functools import cache
from itertools import batched
from typing import Any

from psycopg import Cursor, adapters, pq

from batchq.core.handlers.tables import RowRefused
from batchq.core.util.json import orjson
from batchq.tables.columns import Column, as_text, to_json
from batchq.tables.layout import Layout, Row
from batchq.tables.models.model import Choices, Model

_IS_COMPUTED = "the model's own code would compute its value. Give the final value, or write a batch handler"
_IS_CONVERTED = (
    "its type would store another value, as when it hashes, encrypts or reformats a cell. "
    "Correct the cell's format, or write a batch handler"
)
#: Django replaces these loaders with ones that leave JSON as text, and take the session's zone for UTC.
_LOADERS: Any = {one: adapters.get_loader(adapters.types[one].oid, pq.Format.TEXT) for one in ("jsonb", "timestamptz")}


def checked_columns(model: Model) -> set[str]:
    return {*model.converters, *model.late_choices, *model.pre_saves}


class Objections:
    """Judges the rows of one transaction, for which it lists the choices once."""

    def __init__(self, model: Model, layout: Layout, cursor: Cursor[Any]) -> None:
        self._model = model
        self._layout = layout
        self._cursor = cursor
        self._choices = cache(lambda name: model.late_choices[name]())
        self._is_computed = cache(lambda name: model.computed[name]())
        #: Texts such as countries repeat.
        self._text_objection = cache(self._objection)

    def find(self, names: Collection[str], rows: dict[int, Row], *, are_cells: bool) -> dict[int, str]:
        """Find the rows with a new or changed cell that the model would not store, or without one that it needs."""
        where = self._model.where or {}
        for name in where.keys() & self._model.late_choices.keys():
            if why := _unlisted(self._choices(name), where[name]):
                return dict.fromkeys(rows, f"where=: column {name}: {why}")
        checked = checked_columns(self._model)
        given = {name: column for name, column in self._layout.named(names).items() if column.name in checked}
        absent = self._model.computed.keys() - where.keys() - {column.name for column in given.values()}
        lacking = sorted(filter(self._is_computed, absent))
        if not (given or lacking):
            return {}
        refused = {}
        for index, is_new, *cells in self._read(given, rows, are_cells=are_cells):
            if is_new and lacking:
                refused[index] = f"column {lacking[0]}: {_IS_COMPUTED}"
            for parameter, (cell, differs) in zip(given, batched(cells, 2, strict=True), strict=True):
                # A stored hash would not survive its conversion, but a row may repeat it.
                if not (is_new or differs):
                    continue
                judge = self._text_objection if type(cell) is str else self._objection
                if why := judge(parameter, cell, is_new=is_new):
                    refused[index] = f"column {given[parameter].name}: {why}"
        return refused

    def _read(self, given: dict[str, Column], rows: dict[int, Row], *, are_cells: bool) -> list[Any]:
        """Return each row's index, whether it is new, and each cell with whether that would change the record."""
        layout = self._layout
        updates = layout.updates(given, are_cells=are_cells)
        results = ['s."#"', layout.is_new]
        for name, column in given.items():
            cell = f's."{name}"'
            # psycopg would not split an array of a type that it does not know, such as an enum.
            is_unknown_array = column.type.endswith("]") and adapters.types.get(column.base) is None
            results.append(f"{cell}::text[]" if is_unknown_array else cell)
            results.append(f"ROW({updates.get(name, cell)})::record *<> ROW(t.{column.sql}::{column.type})::record")
        columns = layout.named([*layout.key, *given])
        source = layout.source(columns, '"#" int')
        query = f"SELECT {', '.join(results)} FROM {source} LEFT JOIN {layout.sql} t ON {layout.same_key}"
        for kind, loader in _LOADERS.items():
            self._cursor.adapters.register_loader(kind, loader)
        data = to_json([{name: row[name] for name in columns} | {"#": index} for index, row in rows.items()])
        return self._cursor.execute(query, [data]).fetchall()

    def _objection(self, parameter: str, cell: Any, *, is_new: bool) -> str:
        """Return why the model would not store a cell, or "". A converted cell would differ in each later import."""
        column = self._layout.columns[parameter]
        model, name = self._model, column.name
        if cell is None and is_new and column.takes_default:
            return _IS_COMPUTED if name in model.computed and self._is_computed(name) else ""
        if name in model.pre_saves and not model.pre_saves[name](cell, is_new):
            return _IS_COMPUTED
        if cell is None:
            return ""
        if name in model.late_choices and (why := _unlisted(self._choices(name), cell)):
            return why
        try:
            if name in model.converters and not _is_same(column, model.converters[name](cell), cell):
                return _IS_CONVERTED
        except RowRefused as error:
            return str(error)
        except Exception as error:  # noqa: BLE001 - the type's code may raise anything
            return f"its type raised {error!r:.200}. Correct the cell, or write a batch handler"
        return ""


def _unlisted(choices: Choices, cell: Any) -> str:
    if cell in choices.values:
        return ""
    # One text can list several choices.
    with suppress(Exception):
        if isinstance(parts := choices.parse(cell), list):
            cell = parts
    for one in _elements(cell):
        if one not in choices.values and str(one) not in choices.values:
            return f"expected one of {choices.values!s:.200}, found {one!r:.60}"
    return ""


def _elements(value: Any) -> Iterator[Any]:
    if isinstance(value, list):
        for one in value:
            yield from _elements(one)
    elif value is not None:
        yield value


def _is_same(column: Column, converted: Any, cell: Any) -> bool:
    value = column.stored(converted)
    if column.is_json and value:
        value = orjson.loads(value)
    if isinstance(value, datetime) and isinstance(cell, datetime):
        # In an hour that occurs twice, the times of two zones are never equal.
        return not value - cell
    return bool(value == cell) or as_text(value) == as_text(cell)
