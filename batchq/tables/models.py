"""What the catalog cannot say about a table: where it is, its handler's options, and what only its model knows."""

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace
from typing import Any, NamedTuple, Never

from batchq.core.util.json import orjson
from batchq.errors import ConfigError
from batchq.tables.errors import RowRefused

IS_PASSWORD = "holds the hashes of Django's passwords"
_IS_CUSTOM = "has a class that only the application's own code can write"
#: What a subclass of a Django field can define without changing how its values are stored or read.
_OPTIONS_AND_FORMS = frozenset(
    {"check", "deconstruct", "default_error_messages", "default_validators", "description", "formfield", "validate"}
)
#: These methods of django-countries and django-model-utils leave a new record its default.
_KEEPS_DEFAULT = frozenset({"CountryField.pre_save", "MonitorField.pre_save"})
_IDENTIFIER = r'"(?:[^"\0]|"")+"|[^\W\d][\w$]*'
#: A password with one of these mistakes would be quoted in the driver's error.
_UNESCAPED_PASSWORD = re.compile(r"%(?![0-9a-fA-F]{2})|@.*@|://[^@]*:[^@?]*/[^?]*@")


class Default(NamedTuple):
    """An SQL expression, or a function that is called for each row."""

    source: str | Callable[[], object]
    is_constant: bool = False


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
    #: Why no row may add a record, or "".
    no_new_records: str = ""
    #: The only values that the application can read, as text.
    choices: dict[str, frozenset[str]] = field(default_factory=dict)


def model_of(table: Any, url: Any, key: str | Sequence[str], where: Mapping[str, object] | None) -> Model:
    """Raises ConfigError."""
    model = _of_table(table, _checked_url(url))
    attributes = model.attributes
    for attribute, column in attributes.items():
        if attribute != column and attribute in attributes.values():
            raise _unsupported(model.name, f"an attribute {attribute} that is not its column of this name")
    names = key.split(",") if isinstance(key, str) else key
    model.key = [attributes.get(name, name) for name in map(str.strip, names)]
    if where is not None:
        model.where = {attributes.get(name, name): value for name, value in where.items()}
        _check_where(model.where, model.withheld)
    return model


def _check_where(where: Mapping[str, object], withheld: Mapping[str, str]) -> None:
    """A value would be stored without its conversion, such as an encryption. NULL needs none."""
    for name, value in where.items():
        if name in withheld and value is not None:
            raise ConfigError(
                f"tables.register: where= names {name}, which {withheld[name]}. "
                "Name another column, or write a batch handler."
            )


def _checked_url(url: Any) -> str:
    if url is None:
        return ""
    if hasattr(url, "render_as_string"):
        url = url.render_as_string(hide_password=False)
    scheme = re.match(r"postgres(ql)?(\+\w+)?://", url) if isinstance(url, str) else None
    if scheme is None:
        raise ConfigError(
            "tables.register: url must be the URL of a PostgreSQL database, such as engine.url. "
            "For another database, write a batch handler."
        )
    if _UNESCAPED_PASSWORD.search(url):
        raise ConfigError("tables.register: in the URL's password, write % as %25, @ as %40 and / as %2F.")
    return "postgresql://" + str(url[scheme.end() :]).replace(" ", "%20")


def _unsupported(name: str, what: str) -> ConfigError:
    return ConfigError(f"tables.register: {name} has {what}. Write a batch handler for it.")


def _of_table(table: Any, url: str) -> Model:
    if isinstance(table, str) and re.fullmatch(rf"(?:(?:{_IDENTIFIER})\.)?(?:{_IDENTIFIER})", table):
        parts = [one if one.startswith('"') else f'"{one.lower()}"' for one in re.findall(_IDENTIFIER, table)]
        return Model(parts[-1].strip('"'), ".".join(parts), url)
    if isinstance(table, type) and hasattr(getattr(table, "_meta", None), "concrete_model"):
        return _of_django(table, url)
    if hasattr(getattr(table, "__table__", table), "foreign_key_constraints"):
        return _of_sqlalchemy(table, url)
    raise ConfigError(f"tables.register: expected a model, or a table's name as SQL spells it, found {table!r:.100}")


# -- SQLAlchemy


def _of_sqlalchemy(given: Any, url: str) -> Model:
    from sqlalchemy import Enum
    from sqlalchemy.dialects import registry

    dialect = registry.load("postgresql")(paramstyle="named")
    table = getattr(given, "__table__", given)
    model = Model(table.name, dialect.identifier_preparer.format_table(table), url)
    if mapper := getattr(given, "__mapper__", None):
        if mapper.inherits or mapper.polymorphic_on is not None or mapper.version_id_col is not None:
            raise _unsupported(given.__name__, "inheritance or a version counter")
        model.attributes = {name: one.name for name, one in mapper.columns.items() if table.c.contains_column(one)}
    for column in table.columns:
        if _may_change_values(column.type):
            if column.default is not None or column.onupdate is not None:
                raise _unsupported(model.name, f"a default for {column.name}, whose type is a TypeDecorator")
            model.withheld[column.name] = _IS_CUSTOM
        if isinstance(column.type, Enum):
            model.choices[column.name] = frozenset(column.type.enums)
        if column.default is not None:
            model.on_insert[column.name] = _sqlalchemy_default(column, column.default, dialect)
            if column.default.is_sequence:
                model.numbered.add(column.name)
        if column.onupdate is not None:
            model.on_update[column.name] = _sqlalchemy_default(column, column.onupdate, dialect)
    return model


def _may_change_values(kind: Any) -> bool:
    """SQLAlchemy's Interval and SQLModel's type for `str` are decorators too, but store their values as they are."""
    from sqlalchemy import Interval, String, TypeDecorator

    if not isinstance(kind, TypeDecorator) or type(kind) is Interval:
        return False
    hooks = ("process_bind_param", "bind_processor", "bind_expression", "process_result_value", "result_processor")
    has_hook = any(getattr(type(kind), name) is not getattr(TypeDecorator, name) for name in hooks)
    return has_hook or type(kind.impl) is not String


class _NoContext:
    """Stands for the statement that a default of SQLAlchemy may want to read."""

    def __init__(self, column: str) -> None:
        self._column = column

    def __getattr__(self, name: str) -> Never:
        raise RowRefused(f"the default of {self._column} needs SQLAlchemy's context. Give that column a value")


def _sqlalchemy_default(column: Any, default: Any, dialect: Any) -> Default:
    from sqlalchemy import Enum

    if default.is_sequence or default.is_clause_element:
        expression = default.next_value() if default.is_sequence else default.arg
        return Default(str(expression.compile(dialect=dialect, compile_kwargs={"literal_binds": True})))
    is_enum = isinstance(column.type, Enum)
    store = column.type.bind_processor(dialect) if is_enum else None

    def get() -> object:
        value = default.arg(_NoContext(column.name)) if default.is_callable else default.arg
        return store(value) if store else value

    return Default(get, is_constant=not default.is_callable)


# -- Django


def _of_django(table: Any, url: str) -> Model:
    from django.conf import settings

    meta = table._meta
    if meta.concrete_model._meta.parents:
        raise _unsupported(meta.label, "a parent model with a table of its own")
    model = Model(meta.model_name, '"{}"'.format(meta.db_table.strip('"')), url, timezone=settings.TIME_ZONE)
    if not url:
        model.connect = partial(_django_connection, table)
    for one in meta.concrete_fields:
        _add_django_field(model, one)
    # Importing AbstractBaseUser would need the auth app.
    if hasattr(table, "set_unusable_password") and "password" in model.attributes:
        from django.contrib.auth.hashers import make_password

        model.withheld[model.attributes["password"]] = IS_PASSWORD
        model.on_insert[model.attributes["password"]] = Default(partial(make_password, None))
    return model


def _add_django_field(model: Model, one: Any) -> None:
    column = one.column
    model.attributes |= {one.name: column, one.attname: column}
    if _is_custom_field(one):
        model.withheld[column] = _IS_CUSTOM
    elif one.choices and one.get_internal_type().endswith(("CharField", "SlugField", "TextField", "IntegerField")):
        blank = [""] if one.blank else []
        model.choices[column] = frozenset([*blank, *(str(value) for value, _ in one.flatchoices)])
    _add_django_default(model, one)


def _add_django_default(model: Model, one: Any) -> None:
    from django.utils.timezone import now

    column = one.column
    get_default = partial(_stored_default, one) if _is_custom_field(one) else one.get_default
    if hasattr(one.default, "resolve_expression"):
        raise _unsupported(model.name, f"an expression as the default of {one.name}, instead of its db_default")
    if getattr(one, "auto_now", False) or getattr(one, "auto_now_add", False):
        model.on_insert[column] = Default(partial(one.pre_save, SimpleNamespace(), True))
        if one.auto_now:
            model.on_update[column] = model.on_insert[column]
    elif any(kind.__name__ == "AutoLastModifiedField" for kind in type(one).__mro__):
        # This is django-model-utils' `auto_now`. Its `get_default` always returns the time of the first call.
        model.on_insert[column] = model.on_update[column] = Default(now)
    elif "pre_save" in _added_names(one) and one.pre_save.__qualname__ not in _KEEPS_DEFAULT:
        model.no_new_records = (
            f"no record has this key, and only Django can add one, because the field {one.name} computes its value "
            "in pre_save. Write a batch handler, or register the table by its name and give that column values"
        )
    elif one.has_default() or (one.blank and one.get_default() in ("", b"")):
        model.on_insert[column] = Default(get_default, is_constant=not (one.has_default() and callable(one.default)))


def _is_custom_field(one: Any) -> bool:
    if hasattr(one, "base_field") and _is_custom_field(one.base_field):
        return True
    if type(one).__module__.startswith("django."):
        return False
    # A relation's class can mark a tree, whose other columns must change with it.
    return one.is_relation or not _added_names(one) <= _OPTIONS_AND_FORMS


def _added_names(one: Any) -> set[str]:
    added = (kind for kind in type(one).__mro__ if not kind.__module__.startswith("django."))
    return {name for kind in added for name in vars(kind) if not name.startswith("__")}


def _stored_default(one: Any) -> object:
    from django.db import connections, router

    if _added_names(one).isdisjoint({"get_db_prep_save", "get_db_prep_value"}):
        return one.get_prep_value(one.get_default())
    value = one.get_db_prep_save(one.get_default(), connections[router.db_for_write(one.model)])
    if isinstance(value, str) and one.get_internal_type() == "JSONField":
        return orjson.loads(value)
    # psycopg's wrappers for JSON and bytes keep their value in `obj`.
    return getattr(value, "obj", value)


def _django_connection(table: Any) -> Any:
    """Raises ConfigError, or an error of psycopg."""
    from django.db import Error, connections, router

    database = connections[router.db_for_write(table)]
    if database.vendor != "postgresql":
        raise ConfigError(f"tables.register: {table._meta.label} is not in PostgreSQL. Write a batch handler for it.")
    if database.connection is not None and database.connection.closed:
        database.close()
    try:
        database.ensure_connection()
    except Error as error:
        raise error.__cause__ or error from None
    return database.connection
