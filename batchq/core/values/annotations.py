"""Tells which kinds of types an annotation names, without loading msgspec or pydantic."""

from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import is_dataclass
from datetime import date, time, timedelta
from enum import Enum
from types import UnionType
from typing import Annotated, Any, Literal, TypeVar, Union, get_args, get_origin, get_type_hints, is_typeddict

from batchq.errors import JobCancelled, JobTimeout

JSON_CLASSES = (str, int, float, bool, list, dict)
#: The subclasses that an annotation can restore.
STANDARD_DICTS = (Counter, OrderedDict, defaultdict)
#: An attribute of each kind of class with fields.
_FIELD_LISTS = ("__dataclass_fields__", "__struct_fields__", "__attrs_attrs__", "__pydantic_validator__")

#: This also ends the search in a recursive alias.
_MAX_DEPTH = 6

AnnotationTest = Callable[[Any], bool]


@contextmanager
def ignoring_failure() -> Iterator[None]:
    """Suppress an annotation's error. A worker reads annotations during a job, whose interrupts must still arrive."""
    try:
        yield
    except JobTimeout, JobCancelled:
        raise
    except Exception:  # noqa: BLE001 - an annotation can be any expression
        return


def targets_of(annotation: Any) -> list[Any]:
    """Return a list with the type that an alias, a NewType or a bounded type variable stands for, or an empty list."""
    if isinstance(annotation, TypeVar):
        return _bound_of(annotation)
    if hasattr(annotation, "__supertype__"):
        return [annotation.__supertype__]
    if not hasattr(annotation, "__value__"):
        return []
    target = annotation.__value__
    arguments = dict(zip(getattr(annotation, "__type_params__", ()), get_args(annotation), strict=False))
    if isinstance(target, TypeVar):
        return [arguments.get(target, target)]
    parameters = getattr(target, "__parameters__", ())
    are_all_given = all(isinstance(one, TypeVar) and one in arguments for one in parameters)
    if parameters and are_all_given:
        return [target[tuple(arguments[one] for one in parameters)]]
    return [target]


def _bound_of(variable: TypeVar) -> list[Any]:
    """A class with fields does not count, because converting to it would drop the fields of its subclasses."""
    try:
        bound = variable.__bound__
    except NameError:
        # It is imported only for type checkers.
        return []
    return [bound] if isinstance(bound, type) and not _has_fields(bound) else []


def _has_fields(kind: type) -> bool:
    return any(hasattr(kind, name) for name in _FIELD_LISTS)


def mentions(annotation: Any, matches: AnnotationTest, skips: AnnotationTest | None = None, depth: int = 0) -> bool:
    """Whether an annotation or a part of it matches. The parts of one that `skips` accepts are not searched."""
    if matches(annotation):
        return True
    if skips is not None and skips(annotation):
        return False
    if is_typeddict(annotation):
        inner = tuple(get_type_hints(annotation).values())
    else:
        inner = (*targets_of(annotation), *get_args(annotation))
    return depth < _MAX_DEPTH and any(mentions(one, matches, skips, depth + 1) for one in inner)


def is_beyond_json(annotation: Any) -> bool:
    """Whether this is a type that JSON lacks, and that plain JSON can be converted to."""
    kind = get_origin(annotation) or annotation
    if not isinstance(kind, type):
        return False
    if issubclass(kind, Mapping) and get_args(annotation) and mentions(get_args(annotation)[0], _is_number):
        return True
    if kind in JSON_CLASSES:
        return False
    # These are slow to import, and most programs do not need them.
    from decimal import Decimal
    from pathlib import PurePath
    from uuid import UUID

    if issubclass(kind, (Decimal, UUID, date, time, timedelta, PurePath, Enum, tuple, set, frozenset)):
        return True
    if kind in STANDARD_DICTS or _has_fields(kind):
        return True
    return hasattr(kind, "__get_pydantic_core_schema__") and not only_validates(kind)


def keeps_json(annotation: Any) -> bool:
    """Whether plain JSON must be left alone, whichever types the annotation's arguments name."""
    origin = get_origin(annotation)
    if origin in (Union, UnionType):
        # For `Model | dict`, pydantic would choose the model, and drop keys. msgspec refuses such a union itself.
        return mentions(annotation, needs_pydantic) and _has_plain_twin(get_args(annotation))
    if origin is Annotated or not isinstance(origin, type):
        return False
    # The arguments of another class do not describe items. Those of a NumPy array begin with a tuple, its shape.
    return not (issubclass(origin, Sequence | Mapping) or origin.__module__ == "collections.abc")


def _has_plain_twin(members: Sequence[Any]) -> bool:
    """Whether a union has a plain dict, or a plain list beside another list."""
    kinds = [get_origin(one) or one for one in members]
    plain = [kind for kind, one in zip(kinds, members, strict=True) if not mentions(one, is_beyond_json)]
    has_plain_dict = dict in plain or Mapping in plain
    has_rival_lists = list in plain and kinds.count(list) > 1
    return has_plain_dict or has_rival_lists


def _is_number(annotation: Any) -> bool:
    return annotation is int or annotation is float


def only_validates(kind: type) -> bool:
    """Whether a class with a pydantic schema only checks plain values, as EmailStr does. Beanie's id has its own."""
    if issubclass(kind, JSON_CLASSES):
        return True
    return all(getattr(kind, name) is getattr(object, name) for name in ("__new__", "__init__"))


def needs_pydantic(annotation: Any) -> bool:
    """Whether this is a type or a constraint that only pydantic applies."""
    if hasattr(annotation, "__pydantic_validator__") or hasattr(annotation, "__get_pydantic_core_schema__"):
        return True
    return type(annotation).__module__.startswith(("pydantic", "annotated_types"))


def members_of(annotation: Any, depth: int = 0) -> list[Any]:
    """Return the alternatives of an annotation, without aliases."""
    origin, arguments = get_origin(annotation), get_args(annotation)
    if depth > _MAX_DEPTH:
        return [Any]
    if origin in (Union, UnionType):
        return [member for one in arguments for member in members_of(one, depth + 1)]
    if origin is Literal:
        return list(map(type, arguments))
    if origin is Annotated:
        return members_of(arguments[0], depth)
    if targets := targets_of(annotation):
        return members_of(targets[0], depth + 1)
    return [annotation]


def may_fit(kind: type, expected: Any) -> bool:
    if expected is Any or not isinstance(expected, type):
        return True
    if hasattr(expected, "__required_keys__"):
        # A TypedDict, from typing or from typing_extensions.
        return kind is dict
    if hasattr(expected, "__get_pydantic_core_schema__") and not is_structure(expected) and only_validates(expected):
        return True
    if expected in (float, complex):
        return issubclass(kind, int | float)
    try:
        return issubclass(kind, expected)
    except TypeError:
        # Most protocols cannot be tested.
        return True


def is_structure(expected: type) -> bool:
    """Whether its values are stored as JSON arrays or objects."""
    if issubclass(expected, str | bytes | bytearray | Enum):
        return False
    return issubclass(expected, Iterable) or is_dataclass(expected) or hasattr(expected, "__struct_fields__")


def allows_text(annotation: Any) -> bool:
    return any(may_fit(str, get_origin(one) or one) for one in members_of(annotation))


def is_plain_json(value: Any) -> bool:
    """Whether nothing in a value has been converted, either from `typed` or by middleware."""
    if type(value) is list:
        return all(map(is_plain_json, value))
    if type(value) is dict:
        return all(type(key) is str and is_plain_json(item) for key, item in value.items())
    return value is None or type(value) in JSON_CLASSES or type(value) is bytes
