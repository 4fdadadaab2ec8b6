"""Converts NumPy scalars and enum members to the built-in values that equal them. NumPy is never imported."""

import math
import sys
from collections.abc import Callable
from enum import Enum
from typing import Any

#: By the kind of a dtype. Dates, durations and complex numbers have no equivalent in JSON.
_CONVERTERS: dict[str, Callable[[Any], Any]] = {"b": bool, "i": int, "u": int, "f": float, "U": str.__str__}


def is_numpy_scalar(kind: object) -> bool:
    """Whether this is one of NumPy's own scalar classes."""
    return isinstance(kind, type) and kind.__module__ == "numpy" and issubclass(kind, sys.modules["numpy"].generic)


def plain_scalar(value: Any) -> Any:
    """Return the bool, int, float or str that equals a NumPy scalar. Any other value is returned unchanged."""
    if not is_numpy_scalar(type(value)) or (convert := _CONVERTERS.get(value.dtype.kind)) is None:
        return value
    plain = convert(value)
    # A long double can have more digits than a float.
    loses_digits = type(plain) is float and plain != value and not math.isnan(plain)
    return value if loses_digits else plain


def plain_value(value: Any) -> Any:
    """Return the exact str or int for a name, a key or a count. Apply `plain_scalar` to any other value.

    A subclass is no substitute: `(str, Enum)` formats as its member's name, and hiredis and orjson refuse others.
    """
    if type(value) is str or type(value) is int or type(value) is bool:
        return value
    if issubclass(type(value), str):
        return str.__str__(value)
    if issubclass(type(value), int):
        return int(value)
    # Django's lazy objects have the methods of their result. Only text, such as a translation, is converted.
    lazy = getattr(sys.modules.get("django.utils.functional"), "Promise", ())
    if isinstance(value, lazy) and hasattr(value, "casefold"):
        return str.__str__(str(value))
    return plain_scalar(value)


def text_of(value: object) -> str:
    """Like `str`, for an object such as a URL or a time zone. An enum member gives its value."""
    return str(value.value if isinstance(value, Enum) else plain_value(value))


def without_numpy(value: Any) -> Any:
    """Apply `plain_scalar` to a value and the contents of its built-in containers, without changing the original."""
    try:
        return _copy(value) if "numpy" in sys.modules else value
    except RecursionError:
        # The serializer reports cycles and deep nesting.
        return value


def _copy(value: Any) -> Any:
    kind = type(value)
    if kind in (str, int, float):
        return value
    if kind is dict:
        return {_copy(key): _copy(item) for key, item in value.items()}
    if kind in (list, tuple, set, frozenset):
        return kind([_copy(item) for item in value])
    return plain_scalar(value)


def without_members(value: Any) -> Any:
    """Like `without_numpy`, for members of int and str enums. orjson refuses some of them, such as Django's choices."""
    try:
        return _copy_without_members(value)
    except RecursionError:
        return value


def _copy_without_members(value: Any) -> Any:
    if type(value) is dict:
        return {key: _copy_without_members(item) for key, item in value.items()}
    if type(value) is list:
        return [_copy_without_members(item) for item in value]
    return value.value if equals_its_value(value) else value


def without_subclasses(value: Any) -> Any:
    """Like `without_numpy`, for subclasses of str, dict and list, such as a rendered template."""
    try:
        return _copy_without_subclasses(value)
    except RecursionError:
        return value


def _copy_without_subclasses(value: Any) -> Any:
    kind = type(value)
    if issubclass(kind, Enum):
        return value
    if issubclass(kind, str):
        return str.__str__(value)
    if kind is dict or (issubclass(kind, dict) and _shows_its_items(value)):
        return {_copy_without_subclasses(key): _copy_without_subclasses(item) for key, item in value.items()}
    if kind is list or (issubclass(kind, list) and len(value) == list.__len__(value)):
        return [_copy_without_subclasses(item) for item in value]
    return value


def _shows_its_items(value: dict[Any, Any]) -> bool:
    """Return whether a subclass shows exactly the items that it stores. A form and a defaultdict do not."""
    if hasattr(type(value), "__missing__"):
        return False
    shown = {key: id(item) for key, item in value.items()}
    return shown == {key: id(item) for key, item in dict.items(value)}


def equals_its_value(member: object) -> bool:
    """Whether this is an enum member that a string or an integer can stand for."""
    return isinstance(member, Enum) and isinstance(member, str | int) and member == member.value


def numpy_scalar(kind: Any, plain: object) -> object:
    """Convert a JSON value to an annotated NumPy class, if it is of that kind. Raises ValueError if it is too large."""
    numpy = sys.modules["numpy"]
    bases = {bool: numpy.bool_, int: (numpy.integer, numpy.floating), float: numpy.floating, str: numpy.str_}
    if not issubclass(kind, bases.get(type(plain), ())):
        return plain
    try:
        with numpy.errstate(over="raise"):
            return kind(plain)
    except ArithmeticError:
        raise ValueError(f"the number is out of range for {kind.__name__}") from None
