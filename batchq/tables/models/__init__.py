"""Reads the arguments of `register` into a `Model`, without connecting."""

import re
from collections.abc import Mapping, Sequence
from enum import Enum
from typing import Any

from batchq.core.util.scalars import plain_value
from batchq.errors import ConfigError
from batchq.tables.models.django import of_django
from batchq.tables.models.model import Model, unsupported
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
        model.where = dict(_stored_where(model, attributes.get(name, name), value) for name, value in where.items())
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


def _stored_where(model: Model, name: str, value: object) -> tuple[str, object]:
    if name in model.withheld and value is not None:
        raise unsupported(model.name, f"the column {name}, which {model.withheld[name]}, so where= cannot name it")
    if name in model.writers and value is not None:
        value = model.writers[name](value)
    return name, plain_value(value.value if isinstance(value, Enum) else getattr(value, "obj", value))
