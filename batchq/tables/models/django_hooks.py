"""Tries the code of a Django field on a stand-in for a record, which has only that field's value.

An instance of the model is never created, because code that needs one cannot run correctly for many rows at once.
"""

from copy import deepcopy
from datetime import timedelta
from typing import Any, Never

from batchq.core.handlers.tables import RowRefused
from batchq.tables.django_database import database_of


class _NeedsInstance(Exception):
    """It is no AttributeError, so that a default in `getattr` does not hide it."""


def _refuse(*_: object) -> Never:
    raise _NeedsInstance("the field's code needs an instance of the model")


class _Unknown:
    """A value that can only be compared with itself."""

    __bool__ = __hash__ = _refuse

    def __eq__(self, other: object) -> bool:
        return other is self or _refuse()


class _Record:
    __getattr__ = _refuse


class _UnchangedRecord:
    """For a time field, whose `pre_save` may ask whether another attribute has changed."""

    _other = _Unknown()

    def __getattr__(self, name: str) -> _Unknown:
        return self._other


def assigned(field: Any, descriptor: Any, value: Any) -> Any:
    """Return the value that a record would have after an assignment. Raises RowRefused if that needs an instance."""
    record = _Record()
    try:
        descriptor.__set__(record, value)
    except KeyError, _NeedsInstance:
        vars(record).clear()
    if len(vars(record)) == 1:
        return vars(record).popitem()[1]
    # An amount of money also looks at its currency, which has a column of its own.
    if field.get_internal_type() == "DecimalField":
        return value
    raise RowRefused(f"the field {field.name} needs an instance of the model to take a value. Write a batch handler")


def pre_save_keeps(field: Any, value: Any, is_new: bool) -> bool:
    """Whether `pre_save` has nothing to do for this value, so that it can be skipped."""
    try:
        saved = _pre_saved(field, value, is_new=is_new)
        return bool(saved == value or saved == field.get_prep_value(value))
    except Exception:  # noqa: BLE001 - the field's code may raise anything
        return False


def pre_save_notes_time(field: Any, *, is_new: bool) -> bool:
    """Whether `pre_save` replaces an earlier time with the present one, as `auto_now` does."""
    from django.utils.timezone import now

    start = now()
    try:
        return bool(start <= _pre_saved(field, start - timedelta(days=1), is_new=is_new) <= now())
    except Exception:  # noqa: BLE001 - the field's code may raise anything
        return False


def _pre_saved(field: Any, value: Any, *, is_new: bool) -> Any:
    """Call `pre_save`. Raise if it uses another attribute, or runs a query, which might advance a counter."""
    record = _UnchangedRecord() if field.get_internal_type() == "DateTimeField" else _Record()
    setattr(record, field.attname, deepcopy(value))
    database = database_of(field.model)
    needed_rollback = database.needs_rollback
    try:
        with database.execute_wrapper(_refuse):
            saved = field.pre_save(record, is_new)
    finally:
        # A refused write has not reached the application's transaction.
        database.needs_rollback = needed_rollback
    if len(vars(record)) > 1:
        _refuse()
    return saved
