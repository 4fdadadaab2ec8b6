"""Reads the fields of a Django model."""

from functools import partial
from inspect import getattr_static
from types import SimpleNamespace
from typing import Any

from batchq.tables.django_database import database_of, django_connection, generic_referrers
from batchq.tables.models.model import (
    IN_SQL,
    IS_PASSWORD,
    NEEDS_RECORD,
    Default,
    Model,
    has_property,
    python_default,
    unsupported,
)

_CONVERSIONS = frozenset({"to_python", "get_prep_value", "get_db_prep_value", "get_db_prep_save"})


def of_django(table: Any, url: str) -> Model:
    from django.conf import settings

    meta = table._meta
    if meta.concrete_model._meta.parents:
        raise unsupported(meta.label, "a parent model with a table of its own")
    model = Model(meta.model_name, '"{}"'.format(meta.db_table.strip('"')), url, timezone=settings.TIME_ZONE)
    model.referrers = partial(generic_referrers, meta)
    if not url:
        model.connect = partial(django_connection, table)
    is_tree = any(map(_is_position, meta.concrete_fields))
    for one in meta.concrete_fields:
        _add_django_field(model, one)
        if has_property(table, one.name, one.column):
            model.withheld[one.column] = NEEDS_RECORD
        if one.remote_field and one.remote_field.model is one.model and (is_tree or _added_names(one)):
            model.withheld[one.column] = "is the parent in a tree, whose other columns only the model's save() keeps"
    # Importing AbstractBaseUser would need the auth app.
    if hasattr(table, "set_unusable_password") and "password" in model.attributes:
        from django.contrib.auth.hashers import make_password

        model.withheld[model.attributes["password"]] = IS_PASSWORD
        model.on_insert[model.attributes["password"]] = Default(partial(make_password, None))
    return model


def _is_position(one: Any) -> bool:
    """A tree's positions are required numbers that repeat, and that no form sets."""
    return "Integer" in one.get_internal_type() and not (one.editable or one.null or one.unique or one.has_default())


def _add_django_field(model: Model, one: Any) -> None:
    from django.utils.text import slugify

    column, added, item = one.column, _added_names(one), getattr(one, "base_field", one)
    model.attributes |= {one.name: column, one.attname: column}
    model.writers[column] = partial(_written, one, descriptor := _own_descriptor(one))
    if descriptor or _CONVERSIONS & (added | _added_names(item)):
        model.converters[column] = model.writers[column]
    is_plain = one.get_internal_type().endswith(("CharField", "SlugField", "TextField", "IntegerField"))
    if is_plain and one.choices and isinstance(one.choices, list) and column not in model.converters:
        blank = [""] if one.blank else []
        model.choices[column] = frozenset([*blank, *(str(value) for value, _ in one.flatchoices)])
    elif item.choices:
        model.late_choices[column] = partial(_choices, item)
    if "pre_save" in added and not _keeps_its_value(one):
        model.computed.add(column)
        if one.get_internal_type() == "SlugField":
            model.converters[column] = lambda cell: model.writers[column](slugify(cell, allow_unicode=True))
        else:
            model.withheld[column] = NEEDS_RECORD
    elif added & {"get_placeholder", "get_placeholder_sql"}:
        model.withheld[column] = IN_SQL
        model.computed.update([column] if one.has_default() or not one.null else ())
    else:
        _add_django_default(model, one)


def _keeps_its_value(one: Any) -> bool:
    """Whether a `pre_save` can be skipped, because it only notes the time, or converts one of the field's choices."""
    from django.utils.timezone import now

    if hasattr(one, "auto_now"):
        return bool(one.auto_now or one.auto_now_add or one.default in (now, None))
    return one.choices is not None and "get_prep_value" in _added_names(one)


def _add_django_default(model: Model, one: Any) -> None:
    from django.utils.timezone import now

    column, is_blank = one.column, one.blank and not one.has_default() and one.get_default() in ("", b"")
    if hasattr(one.default, "resolve_expression"):
        raise unsupported(model.name, f"an expression as the default of {one.name}, instead of its db_default")
    if getattr(one, "auto_now", False) or getattr(one, "auto_now_add", False):
        model.on_insert[column] = Default(partial(one.pre_save, SimpleNamespace(), True))
        if one.auto_now:
            model.on_update[column] = model.on_insert[column]
    elif one.default is now and {"pre_save", "get_default"} <= _added_names(one):
        # A time of modification keeps its first default, by which its `pre_save` knows that no time was assigned.
        model.on_insert[column] = model.on_update[column] = Default(now)
    elif one.has_default() or is_blank:
        model.on_insert[column] = python_default(
            model.writers[column], one.get_default, "" if is_blank else one.default
        )


def _added_names(one: Any) -> set[str]:
    return {name for kind in type(one).__mro__[:-1] if not kind.__module__.startswith("django.") for name in vars(kind)}


def _own_descriptor(one: Any) -> Any:
    """Return the field's own code for an assignment, or None. That of a decimal only adds its unit or currency."""
    descriptor = getattr_static(one.model, one.attname, None)
    # A tracker of changes wraps it.
    descriptor = getattr(descriptor, "descriptor", descriptor)
    is_own = hasattr(descriptor, "__set__") and not descriptor.__set__.__module__.startswith("django.")
    may_convert = _added_names(one) & {"descriptor_class", "contribute_to_class"} and not hasattr(one, "decimal_places")
    return descriptor if is_own and may_convert else None


def _written(one: Any, descriptor: Any, value: Any) -> Any:
    if descriptor and value:
        # This fails if the descriptor reads or sets any other attribute.
        descriptor.__set__(holder := SimpleNamespace(), value)
        [value] = vars(holder).values()
    return one.get_db_prep_save(value, database_of(one.model))


def _choices(one: Any) -> list[Any] | None:
    """A field that stores several choices as one text has no flat ones."""
    if (flat := one.flatchoices) is None:
        return None
    return [one.get_prep_value(value) for value, _ in flat if value not in (None, "")] + [""] * one.blank
