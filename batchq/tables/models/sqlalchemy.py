"""Reads the columns of a SQLAlchemy model or Table."""

from contextlib import suppress
from enum import Enum
from functools import partial
from inspect import getclosurevars, isfunction
from typing import Any, Never

from batchq.core.handlers.tables import RowRefused
from batchq.tables.models.model import (
    IN_SQL,
    NEEDS_RECORD,
    Choices,
    Convert,
    Default,
    Model,
    has_property,
    python_default,
    unsupported,
)

_HAS_SETTER = f"{NEEDS_RECORD} (if that code changes no value, register the model's __table__)"
#: Only the types for numbers look at the column's type in the database.
_NUMERIC_OID = 1700


def of_sqlalchemy(given: Any, url: str) -> Model:
    from sqlalchemy.dialects import registry

    dialect = registry.load("postgresql.psycopg")(paramstyle="named")
    table = getattr(given, "__table__", given)
    model = Model(table.name, dialect.identifier_preparer.format_table(table), url)
    for column in table.columns:
        _add_column(model, column, dialect)
    if mapper := getattr(given, "__mapper__", None):
        if mapper.inherits or mapper.polymorphic_on is not None or mapper.version_id_col is not None:
            raise unsupported(given.__name__, "inheritance or a version counter")
        model.attributes = {name: one.name for name, one in mapper.columns.items() if table.c.contains_column(one)}
        for name, column in model.attributes.items():
            if _has_setter(mapper, name) or has_property(given, name, column):
                model.withheld[column] = _HAS_SETTER
            _add_constructors_default(model, given, name)
    return model


def _has_setter(mapper: Any, name: str) -> bool:
    """Whether the application's code can replace a value that is assigned to this attribute."""
    from sqlalchemy.orm import SynonymProperty

    # `mapper.synonyms` would fail while a related model has yet to be imported.
    synonyms = [one.name for one in mapper._props.values() if isinstance(one, SynonymProperty)]
    if name in synonyms or name in mapper.validators:
        return True
    return not all(map(_keeps_value, mapper.class_manager[name].dispatch.set))


def _keeps_value(listener: Any) -> bool:
    """Whether a listener for the event "set" has `retval=False`, or is SQLAlchemy's own, as for a `MutableDict`.

    SQLAlchemy records both only in a wrapper. Any listener without that record counts as a setter.
    """
    recorded = getclosurevars(listener).nonlocals if isfunction(listener) else {}
    if recorded.get("retval") is False:
        return True
    return getattr(recorded.get("fn"), "__module__", "").startswith("sqlalchemy.")


def _add_constructors_default(model: Model, given: Any, name: str) -> None:
    """Add the default of a dataclass or a pydantic model, which its column may lack."""
    fields = getattr(given, "__dataclass_fields__", None) or getattr(given, "model_fields", {})
    if name not in fields:
        return
    field, column = fields[name], model.attributes[name]
    if callable(field.default_factory):
        get = declared = field.default_factory
    elif hasattr(field, "is_required") and not field.is_required() and field.default is not None:
        get, declared = field.get_default, field.default
    else:
        return
    if column in model.withheld:
        # Unlike a column's default, this one passes through the setter.
        model.computed[column] = lambda: True
    else:
        model.on_insert[column] = python_default(model.writers[column], get, declared)


def _add_column(model: Model, column: Any, dialect: Any) -> None:
    from sqlalchemy import Enum

    name, kind = column.name, column.type.dialect_impl(dialect)
    element = getattr(kind, "item_type", kind)
    write = kind.bind_processor(dialect)
    model.writers[name] = write or (lambda value: value)
    if isinstance(kind, Enum):
        model.choices[name] = frozenset(kind.enums)
    elif isinstance(element, Enum):
        model.late_choices[name] = partial(Choices, element.enums)
    if kind.bind_expression(column) is not None:
        model.withheld[name] = IN_SQL
    elif write and (_is_custom(kind) or _is_custom(element)):
        model.converters[name] = partial(_converted, kind.result_processor(dialect, _NUMERIC_OID), write)
    if column.default is not None:
        model.on_insert[name] = _column_default(model, name, column.default, dialect)
    if column.onupdate is not None:
        model.on_update[name] = _column_default(model, name, column.onupdate, dialect)


def _is_custom(kind: Any) -> bool:
    from sqlalchemy import TypeDecorator

    return isinstance(kind, TypeDecorator) or not kind.bind_processor.__module__.startswith("sqlalchemy.")


def _converted(read: Any, write: Convert, cell: Any) -> Any:
    """Convert a cell, or the member of an Enum that it names. Any other object could wrap a hash, or cents."""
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


def _column_default(model: Model, name: str, default: Any, dialect: Any) -> Default:
    if name in model.withheld:
        raise unsupported(model.name, f"a default for {name}, which {model.withheld[name]}")
    if default.is_sequence:
        model.numbered.add(name)
    if default.is_sequence or default.is_clause_element:
        expression = default.next_value() if default.is_sequence else default.arg
        return Default(str(expression.compile(dialect=dialect, compile_kwargs={"literal_binds": True})))
    get = partial(default.arg, _NoContext(name)) if default.is_callable else lambda: default.arg
    return python_default(model.writers[name], get, default.arg)
