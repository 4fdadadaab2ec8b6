"""Reads the arguments of `register` into a `Model`, without connecting."""

import re
from collections.abc import Mapping, Sequence
from enum import Enum
from typing import Any

from batchq.core.util.scalars import plain_value
from batchq.errors import ConfigError
from batchq.tables.models.django import of_django
from batchq.tables.models.model import NEEDS_RECORD, Model, unsupported
from batchq.tables.models.sqlalchemy import of_sqlalchemy
from batchq.tables.urls import checked_url

_IDENTIFIER = r'"(?:[^"\0]|"")+"|[^\W\d][\w$]*'


def model_of(table: Any, url: Any, key: str | Sequence[str], where: Mapping[str, object] | None) -> Model:
    """Raises ConfigError."""
    model = _of_table(table, checked_url(url))
    attributes = model.attributes
    for attribute, column in attributes.items():
        if attribute != column and attribute in attributes.values():
            raise unsupported(model.name, f"an attribute {attribute} that is not its column of this name")
    names = key.split(",") if isinstance(key, str) else key
    model.key = [attributes.get(name, name) for name in map(str.strip, names)]
    if where is not None:
        by_column = {attributes.get(name, name): value for name, value in where.items()}
        model.where = {name: _stored_where(model, name, value) for name, value in by_column.items()}
    return model


def _of_table(table: Any, url: str) -> Model:
    if isinstance(table, str) and re.fullmatch(rf"(?:(?:{_IDENTIFIER})\.)?(?:{_IDENTIFIER})", table):
        parts = [one if one.startswith('"') else f'"{one.lower()}"' for one in re.findall(_IDENTIFIER, table)]
        return Model(parts[-1].strip('"'), ".".join(parts), url)
    if isinstance(table, type) and hasattr(getattr(table, "_meta", None), "concrete_model"):
        return of_django(table, url)
    if hasattr(getattr(table, "__table__", table), "foreign_key_constraints"):
        return of_sqlalchemy(table, url)
    raise ConfigError(f"tables.register: expected a model, or a table's name as SQL spells it, found {table!r:.100}")


def _stored_where(model: Model, name: str, value: object) -> object:
    """Return a value of `where` as the model would store it. NULL needs no conversion."""
    if value is None:
        return None
    reason = model.withheld.get(name)
    if name in model.pre_saves and not model.pre_saves[name](value, True):
        reason = NEEDS_RECORD
    if reason:
        raise unsupported(model.name, f"the column {name}, which {reason}, so where= cannot name it")
    write = model.writers.get(name, lambda given: given)
    try:
        stored, again = _unwrapped(write(value)), _unwrapped(write(value))
    except Exception as error:
        raise ConfigError(f"tables.register: where=: the type of the column {name} raised {error!r:.200}.") from error
    if stored != again:
        raise unsupported(model.name, f"the column {name}, whose type salts its values, so where= cannot name it")
    return stored


def _unwrapped(value: object) -> object:
    if isinstance(value, Enum):
        value = value.value
    # psycopg's wrappers for JSON and bytes keep their value in `obj`.
    return plain_value(getattr(value, "obj", value))
