"""Finds the headers that could link a record to the wrong one."""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from batchq.tables.columns import Column


class OwnLink(NamedTuple):
    """A foreign key to the table itself, with its last column and the column to which that refers."""

    name: str
    child: str
    parent: str


def relations(columns: Mapping[str, Column], aliases: Mapping[str, str], taken: Collection[str]) -> dict[str, str]:
    """Return the parameter of each column of ids by the name of its relation, such as `warehouse`.

    A file's column of that name can hold numeric codes instead. `taken` has the names of all columns.
    """
    names = {column.name: name for name, column in columns.items()} | dict(aliases)
    found = {}
    for name, parameter in names.items():
        relation = name.removesuffix("_id")
        if relation not in ("", name, *taken) and columns[parameter].annotation is int:
            found[relation] = parameter
    return found
