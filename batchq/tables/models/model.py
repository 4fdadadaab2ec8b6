"""What the catalog cannot say about a table: where it is, its handler's options, and what only its model knows."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import cache
from inspect import getattr_static
from typing import Any, NamedTuple

from batchq.errors import ConfigError

type Convert = Callable[[Any], Any]

IS_PASSWORD = "holds the hashes of Django's passwords"
NEEDS_RECORD = "is written by code that needs an instance of the model"
IN_SQL = "has a type that converts its values in SQL"


class Default(NamedTuple):
    """An SQL expression, or a function that is called for each row, and returns a value for psycopg."""

    source: str | Callable[[], object]
    #: Whether it is empty text.
    is_blank: bool = False
    is_constant: bool = False


class Choices(NamedTuple):
    values: list[Any]
    #: Returns a list for a cell that has several choices.
    parse: Convert = lambda cell: cell


@dataclass
class Model:
    """All its names are those of columns."""

    name: str
    #: The table's name as SQL.
    sql: str
    url: str = field(default="", repr=False)
    key: list[str] = field(default_factory=list)
    where: dict[str, object] | None = None
    #: Returns the application's own psycopg connection, if that is to be used.
    connect: Callable[[], Any] | None = None
    #: The zone of times without an offset. The default is the database's.
    timezone: str = ""
    #: The column of each attribute.
    attributes: dict[str, str] = field(default_factory=dict)
    #: The values for a new and for a changed record, unless the row has that column.
    on_insert: dict[str, Default] = field(default_factory=dict)
    on_update: dict[str, Default] = field(default_factory=dict)
    #: The columns that no row may set, each with the reason.
    withheld: dict[str, str] = field(default_factory=dict)
    #: The columns that the model fills from a sequence of its own.
    numbered: set[str] = field(default_factory=set)
    #: Each converts one of the application's values for psycopg, without an instance of the model.
    writers: dict[str, Convert] = field(default_factory=dict)
    #: The writers that may change a cell.
    converters: dict[str, Convert] = field(default_factory=dict)
    #: Each tells whether a field's own `pre_save` can be skipped, given a cell and whether its record is new.
    pre_saves: dict[str, Callable[[Any, bool], bool]] = field(default_factory=dict)
    #: Each tells whether a new record needs this column from its row, because only an instance could fill it in.
    computed: dict[str, Callable[[], bool]] = field(default_factory=dict)
    #: The choices that only a worker can list or check.
    late_choices: dict[str, Callable[[], Choices]] = field(default_factory=dict)
    #: For each relation without a foreign key, names its records, and returns a query for those of the record `t`.
    referrers: Callable[[], Iterable[tuple[str, str]]] = tuple
    #: The only values that the application can read, as text.
    choices: dict[str, frozenset[str]] = field(default_factory=dict)


def has_property(table: Any, attribute: str, column: str) -> bool:
    """Whether a property hides a column, as `password` hides the attribute `_password`."""
    return any(hasattr(getattr_static(table, name, None), "fset") for name in (column, attribute.lstrip("_")))


def unsupported(name: str, what: str) -> ConfigError:
    return ConfigError(f"tables.register: {name} has {what}. Write a batch handler for it.")


def python_default(write: Convert, get: Callable[[], object], declared: object) -> Default:
    """Return the converted default for one that a model has `declared`, and whose value `get` returns."""
    if callable(declared):
        return Default(lambda: write(get()))
    is_blank = isinstance(declared, str) and not declared
    return Default(cache(lambda: write(get())), is_blank, is_constant=True)
