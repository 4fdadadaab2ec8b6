"""A stand-in for a logged exception that shows a job's secrets. Log filters and formatters can read it as usual."""

from collections.abc import Iterator
from contextlib import suppress
from datetime import date, time, timedelta
from enum import Enum
from numbers import Number
from pathlib import PurePath
from types import NoneType
from typing import Any
from uuid import UUID

from batchq.core.reporting.masking import MASK
from batchq.core.reporting.secrets import Secrets

#: A stand-in keeps this many of its causes, and an attribute this many levels of lists and dicts.
MAX_CAUSES = MAX_DEPTH = 10
_WITHOUT_TEXT = (NoneType, Number, Enum, date, time, timedelta, type)
_CONTAINERS = (dict, list, tuple, set, frozenset)


def stand_in(error: BaseException, secrets: Secrets, causes: int = MAX_CAUSES) -> BaseException:
    """Return an exception with the same class name, frames, causes and members, and a message without the secrets."""

    def attribute(_: object, name: str) -> Any:
        # A filter that has tested the record's class reads its attributes. Notes and members could show a secret.
        if name.startswith("_") or name == "exceptions":
            raise AttributeError(name)
        return _masked(getattr(error, name), secrets)

    def named(base: type) -> type[Exception]:
        kind = type(error)
        namespace = {"__module__": kind.__module__, "__qualname__": kind.__qualname__, "__getattr__": attribute}
        return type(kind.__name__, (base,), namespace)

    if causes and isinstance(error, BaseExceptionGroup):
        members = [stand_in(one, secrets, causes - 1) for one in error.exceptions]
        copy = named(ExceptionGroup)(secrets.remove(error.message), members)
    else:
        copy = named(Exception)()
        with suppress(Exception):
            copy.args = (secrets.remove(str(error)),)
    copy.__traceback__ = error.__traceback__
    if causes and error.__cause__ is not None:
        copy.__cause__ = stand_in(error.__cause__, secrets, causes - 1)
    elif causes and error.__context__ is not None and not error.__suppress_context__:
        copy.__context__ = stand_in(error.__context__, secrets, causes - 1)
    return copy


def _masked(value: Any, secrets: Secrets, depth: int = MAX_DEPTH) -> Any:
    """Return a plain value without the secrets, and a view of any other."""
    if isinstance(value, _WITHOUT_TEXT):
        return value
    if isinstance(value, str):
        return secrets.remove(value)
    if isinstance(value, bytes | bytearray):
        return secrets.remove(value.decode(errors="surrogateescape")).encode(errors="surrogateescape")
    if isinstance(value, PurePath | UUID):
        return value if (text := secrets.remove(str(value))) == str(value) else text
    base = next((one for one in _CONTAINERS if isinstance(value, one)), None)
    if base is None:
        return _class_like(value, _MaskedView, secrets)(value, secrets)
    if not depth:
        return MASK
    kind = base if type(value) is base else _class_like(value, base, secrets)
    if base is dict:
        return kind({_masked(key, secrets, 1): _masked(item, secrets, depth - 1) for key, item in value.items()})
    return kind(_masked(item, secrets, depth - 1) for item in value)


def _class_like(value: Any, base: type, secrets: Secrets) -> type:
    """Return a subclass of `base` whose instances pass for the value, even in `isinstance`, and mask its attributes."""

    def attribute(_: object, name: str) -> Any:
        if name.startswith("__") and name != "__dict__":
            raise AttributeError(name)
        return _masked(getattr(value, name), secrets)

    kind = type(value)
    namespace = {"__module__": kind.__module__, "__slots__": (), "__class__": kind, "__getattr__": attribute}
    return type(kind.__name__, (base,), namespace)


class _MaskedView:
    """Passes for an object, such as a response. Whatever is read through it is masked too."""

    __slots__ = ("_secrets", "_value")

    def __init__(self, value: Any, secrets: Secrets) -> None:
        self._value, self._secrets = value, secrets

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return _masked(self._value(*args, **kwargs), self._secrets)

    def __getitem__(self, key: Any) -> Any:
        return _masked(self._value[key], self._secrets)

    def __iter__(self) -> Iterator[Any]:
        return (_masked(item, self._secrets) for item in self._value)

    def __contains__(self, item: object) -> bool:
        return item in self._value

    def __len__(self) -> int:
        return len(self._value)

    def __bool__(self) -> bool:
        return bool(self._value)

    def __eq__(self, other: object) -> bool:
        return bool(self._value == other)

    def __hash__(self) -> int:
        return hash(self._value)

    def __str__(self) -> str:
        return self._secrets.remove(str(self._value))

    def __repr__(self) -> str:
        return self._secrets.remove(repr(self._value))

    def __format__(self, spec: str) -> str:
        return self._secrets.remove(format(self._value, spec))
