"""Reads the fields of a Django model."""

from functools import cache, partial
from inspect import getattr_static
from types import SimpleNamespace
from typing import Any

from batchq.tables.django_database import database_of, django_connection, generic_referrers
from batchq.tables.models.django_hooks import assigned, pre_save_keeps, pre_save_notes_time
from batchq.tables.models.model import (
    IN_SQL,
    IS_PASSWORD,
    NEEDS_RECORD,
    Choices,
    Default,
    Model,
    has_property,
    python_default,
    unsupported,
)

_CONVERSIONS = frozenset({"to_python", "get_prep_value", "get_db_prep_value", "get_db_prep_save"})
_IS_PARENT = "is the parent in a tree, whose other columns only the model's save() keeps"


def of_django(table: Any, url: str) -> Model:
    from django.conf import settings

    meta = table._meta
    if meta.concrete_model._meta.parents:
        raise unsupported(meta.label, "a parent model with a table of its own")
    model = Model(meta.model_name, '"{}"'.format(meta.db_table.strip('"')), url, timezone=settings.TIME_ZONE)
    model.referrers = partial(generic_referrers, meta)
    if not url:
        model.connect = partial(django_connection, table)
    for field in meta.concrete_fields:
        model.attributes |= {field.name: field.column, field.attname: field.column}
        _add_conversion(model, field)
        _add_choices(model, field)
        _add_saving(model, field)
        if has_property(table, field.name, field.column):
            model.withheld[field.column] = NEEDS_RECORD
    # A tree that stores its nodes' positions declares its parent here.
    if (tree := getattr(table, "_mptt_meta", None)) and tree.parent_attr in model.attributes:
        model.withheld[model.attributes[tree.parent_attr]] = _IS_PARENT
    # Importing AbstractBaseUser would need the auth app.
    if hasattr(table, "set_unusable_password") and "password" in model.attributes:
        from django.contrib.auth.hashers import make_password

        model.withheld[model.attributes["password"]] = IS_PASSWORD
        model.on_insert[model.attributes["password"]] = Default(partial(make_password, None))
    return model


def _added_names(field: Any) -> set[str]:
    """Return what the field's classes add to Django's."""
    classes = [kind for kind in type(field).__mro__[:-1] if not kind.__module__.startswith("django.")]
    return {name for kind in classes for name in vars(kind)}


def _with_elements(field: Any) -> list[Any]:
    """Return a field, and those of its elements if it is an array."""
    return [field, *_with_elements(field.base_field)] if hasattr(field, "base_field") else [field]


# -- conversions


def _add_conversion(model: Model, field: Any) -> None:
    descriptor = _own_descriptor(field)

    def write(value: Any) -> Any:
        if descriptor and value is not None:
            value = assigned(field, descriptor, value)
        return field.get_db_prep_save(value, _postgresql(field.model))

    model.writers[field.column] = write
    if descriptor or any(_CONVERSIONS & _added_names(one) for one in _with_elements(field)):
        model.converters[field.column] = write


def _own_descriptor(field: Any) -> Any:
    """Return the code that the field's class runs for an assignment, or None."""
    if _added_names(field).isdisjoint({"descriptor_class", "contribute_to_class"}):
        return None
    descriptor = getattr_static(field.model, field.attname, None)
    # A tracker of changes wraps it.
    descriptor = getattr(descriptor, "descriptor", descriptor)
    if not hasattr(descriptor, "__set__") or descriptor.__set__.__module__.startswith("django."):
        return None
    return descriptor


@cache
def _postgresql(table: Any) -> Any:
    """Return the backend for which values are converted. With `url`, the project's own can be another database."""
    from django.db.utils import ConnectionHandler

    database = database_of(table)
    if database.vendor == "postgresql":
        return database
    return ConnectionHandler({"default": {"ENGINE": "django.db.backends.postgresql"}})["default"]


# -- choices


def _add_choices(model: Model, field: Any) -> None:
    if not any(one.choices for one in _with_elements(field)):
        return
    is_plain = field.get_internal_type().endswith(("CharField", "SlugField", "TextField", "IntegerField"))
    if is_plain and isinstance(field.choices, list) and field.column not in model.converters:
        model.choices[field.column] = frozenset(map(str, _choices(field).values))
    else:
        model.late_choices[field.column] = partial(_choices, field)


def _choices(field: Any) -> Choices:
    from django.utils.choices import flatten_choices

    values = []
    for one in _with_elements(field):
        values += [one.get_prep_value(value) for value, _ in flatten_choices(one.choices) if value not in (None, "")]
        if one.blank and one.choices:
            values.append("")
    return Choices(values, field.to_python)


# -- defaults and pre_save


def _add_saving(model: Model, field: Any) -> None:
    from django.utils.timezone import now

    column, added = field.column, _added_names(field)
    if hasattr(field.default, "resolve_expression"):
        raise unsupported(model.name, f"an expression as the default of {field.name}, instead of its db_default")
    if added & {"get_placeholder", "get_placeholder_sql"}:
        model.withheld[column] = IN_SQL
        if field.has_default() or not field.null:
            model.computed[column] = lambda: True
    elif getattr(field, "auto_now", False) or getattr(field, "auto_now_add", False):
        model.on_insert[column] = Default(partial(field.pre_save, SimpleNamespace(), True))
        if field.auto_now:
            model.on_update[column] = model.on_insert[column]
    elif "pre_save" not in added:
        _add_default(model, field)
    elif _acts_as_auto_now(field):
        model.on_insert[column] = model.on_update[column] = Default(now)
    elif field.get_internal_type() == "SlugField":
        # Its `pre_save` would compare the slug with those of other records, which is left to a unique index.
        model.pre_saves[column] = lambda value, _: _is_slug(value)
        model.computed[column] = lambda: True
    else:
        _add_default(model, field)
        model.pre_saves[column] = partial(pre_save_keeps, field)
        model.computed[column] = lambda: not pre_save_keeps(field, field.get_default(), True)


def _add_default(model: Model, field: Any) -> None:
    write = model.writers[field.column]
    if field.has_default():
        model.on_insert[field.column] = python_default(write, field.get_default, field.default)
    elif field.blank and field.get_default() in ("", b""):
        model.on_insert[field.column] = python_default(write, field.get_default, "")


def _acts_as_auto_now(field: Any) -> bool:
    from django.utils.timezone import now

    if field.get_internal_type() != "DateTimeField" or not pre_save_notes_time(field, is_new=False):
        return False
    return field.default is now or pre_save_notes_time(field, is_new=True)


def _is_slug(value: str | None) -> bool:
    from django.utils.text import slugify

    return bool(value) and value == slugify(value, allow_unicode=True)
