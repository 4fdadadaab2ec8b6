"""Chooses the unique index by which a row finds its record, or explains why there is none."""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from batchq.tables.errors import Unusable


class Index(NamedTuple):
    name: str
    is_primary: bool
    #: For a partial index, these include the columns of its condition.
    columns: list[str]
    #: Why it cannot be a key, or "".
    obstacle: str = ""


def primary_key(indexes: Sequence[Index]) -> list[str]:
    return next((index.columns for index in indexes if index.is_primary), [])


def choose_index(
    indexes: Sequence[Index], key: Sequence[str], where: Collection[str], withheld: Mapping[str, str]
) -> list[str]:
    """Return the index's columns, of which `where` can supply some. Raises Unusable."""
    named = key or primary_key(indexes)
    wanted = [name for name in named if name not in where]
    # The order of the columns does not matter. Of two indexes, the one without a condition has fewer.
    usable = sorted(
        (one for one in indexes if not one.obstacle), key=lambda one: (not one.is_primary, len(one.columns))
    )
    others = []
    for index in usable:
        from_rows = [name for name in index.columns if name not in where]
        if not from_rows or not withheld.keys().isdisjoint(from_rows):
            continue
        if set(from_rows) == set(wanted):
            return index.columns
        others.append(f'key="{",".join(from_rows)}"')
    remedy = "Create a unique index and name its columns in key=, or write a batch handler."
    if others:
        remedy = f"Pass {' or '.join(others)} to tables.register, or write a batch handler."
    obstacles = "".join(f" The index {one.name} {one.obstacle}." for one in indexes if one.obstacle)
    raise Unusable(f"{_why_no_key(named, wanted, withheld)}.{obstacles} {remedy}")


def _why_no_key(named: Sequence[str], wanted: Sequence[str], withheld: Mapping[str, str]) -> str:
    if not named:
        return "it has no primary key, by which a row could find its record"
    if not wanted:
        return "where= gives every column of its key, so all rows would have the same record"
    for name in wanted:
        if name in withheld:
            return f"its key has the column {name}, which {withheld[name]}"
    return f"no unique index has exactly the columns of key= ({', '.join(wanted)})"
