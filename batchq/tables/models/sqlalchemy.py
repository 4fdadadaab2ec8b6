"""Reads the columns of a SQLAlchemy model or Table."""

from contextlib import suppress
from enum import Enum
from functools import partial
from inspect import getclosurevars
from typing import Any, Never

from batchq.core.handlers.tables import RowRefused
from batchq.tables.models.model import (
    IN_SQL,
    NEEDS_RECORD,
    Convert,
    Default,
    Model,
    has_property,
    python_default,
    unsupported,
)


def of_sqlalchemy(given: Any, url: str) -> Model:
    from sqlalchemy.dialects import registry

    dialect = registry.load("postgresql.psycopg")(paramstyle="named")
    table = getattr(given, "__table__", given)
    model = Model(table.name, dialect.identifier_preparer.format_table(table), url)
    for column in table.columns:
        _add_sqlalchemy_column(model, column, dialect)
    if mapper := getattr(given, "__mapper__", None):
        if mapper.inherits or mapper.polymorphic_on is not None or mapper.version_id_col is not None:
            raise unsupported(given.__name__, "inheritance or a version counter")
        model.attributes = {name: one.name for name, one in mapper.columns.items() if table.c.contains_column(one)}
        # `mapper.synonyms` would fail while a related model has yet to be imported.
        hooked = {*mapper.validators, *(one.name for one in mapper._props.values() if hasattr(one, "map_column"))}
        for name, column in model.attributes.items():
            listeners = mapper.class_manager[name].dispatch.set
            if name in hooked or any(map(_may_replace, listeners)) or has_property(given, name, column):
                model.withheld[column] = NEEDS_RECORD
    # A dataclass or a pydantic model can have a default that its column lacks.
    for name, one in (getattr(given, "__dataclass_fields__", None) or getattr(given, "model_fields", {})).items():
        has_value = hasattr(one, "is_required") and not one.is_required() and one.default is not None
        if (column := model.attributes.get(name)) and (callable(one.default_factory) or has_value):
            get = one.default_factory if callable(one.default_factory) else one.get_default
            default = python_default(model.writers[column], get, get if callable(one.default_factory) else one.default)
            model.on_insert.setdefault(column, default)
    return model


def _may_replace(listener: Any) -> bool:
    """Whether an application's listener for the event "set" has `retval=True`. SQLAlchemy keeps that in a wrapper."""
    given = getclosurevars(listener).nonlocals
    return bool(given.get("retval")) and not given["fn"].__module__.startswith("sqlalchemy")


def _add_sqlalchemy_column(model: Model, column: Any, dialect: Any) -> None:
    from sqlalchemy import Enum, TypeDecorator

    name, kind = column.name, column.type.dialect_impl(dialect)
    write = kind.bind_processor(dialect)
    model.writers[name] = write or (lambda value: value)
    if isinstance(column.type, Enum):
        model.choices[name] = frozenset(column.type.enums)
    elif kind.bind_expression(column) is not None:
        model.withheld[name] = IN_SQL
    elif write and isinstance(getattr(kind, "item_type", kind), TypeDecorator):
        # Only the types for numbers look at the column's type, and 1700 is `numeric`.
        model.converters[name] = partial(_converted, kind.result_processor(dialect, 1700), write)
    for default, defaults in ((column.default, model.on_insert), (column.onupdate, model.on_update)):
        if default is not None:
            defaults[name] = _sqlalchemy_default(model, name, default, dialect)


def _converted(read: Any, write: Convert, cell: Any) -> Any:
    """A cell may stand for a member of an Enum. Any other object that is read from it could wrap a hash, or cents."""
    with suppress(Exception):
        if isinstance(member := read(cell), Enum):
            cell = member
    return write(cell)


class _NoContext:
    """Stands for the statement that a default of SQLAlchemy may want to read."""

    def __init__(self, column: str) -> None:
        self._column = column

    def __getattr__(self, name: str) -> Never:
        raise RowRefused(f"the default of {self._column} needs SQLAlchemy's context. Give that column a value")


def _sqlalchemy_default(model: Model, name: str, default: Any, dialect: Any) -> Default:
    if name in model.withheld:
        raise unsupported(model.name, f"a default for {name}, which {model.withheld[name]}")
    if default.is_sequence:
        model.numbered.add(name)
    if default.is_sequence or default.is_clause_element:
        expression = default.next_value() if default.is_sequence else default.arg
        return Default(str(expression.compile(dialect=dialect, compile_kwargs={"literal_binds": True})))
    get = partial(default.arg, _NoContext(name)) if default.is_callable else lambda: default.arg
    return python_default(model.writers[name], get, default.arg)
