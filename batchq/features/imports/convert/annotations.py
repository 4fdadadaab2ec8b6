"""Chooses the type of a column from its annotation. docs/reference/import-formats.md has the same table."""

from collections.abc import Sequence
from datetime import date, datetime
from decimal import Decimal
from types import NoneType, SimpleNamespace, UnionType
from typing import Annotated, Any, NamedTuple, Union, get_args, get_origin, get_type_hints, is_typeddict

from batchq.core.handlers.registry import HandlerSpec
from batchq.core.values.annotations import ignoring_failure, is_structure, members_of, targets_of
from batchq.core.values.arguments import ArgumentTypes
from batchq.core.values.arity import is_decorated, signature_of
from batchq.core.values.cells import NUMBER_KINDS
from batchq.errors import ConfigError
from batchq.features.imports.readers.column_types import Conversion
from batchq.features.imports.readers.kinds import Kind

#: The fact of an import in which a column's type differs from its `direct` one. Releases up to 0.8.0 knew only those,
#: so an import that began without this fact must keep them.
RESOLVED = "resolved_annotations"
#: The fact that holds an import's `Conversion`. `typed` makes each job longer, which moves the boundaries of chunks.
CONVERTED = "converted"
#: The fact that describes the columns of a handler's table, which decide what rows are accepted.
TABLE = "table"

_JSON_CLASSES = (str, int, float, bool, NoneType, list, dict, Any, object)
#: These validators of pydantic get a value before it is converted.
_TEXT_VALIDATORS = ("BeforeValidator", "PlainValidator", "WrapValidator")
_REGIONAL_KINDS = (*NUMBER_KINDS, "day", "datetime")
#: This ends the search in a recursive alias.
_MAX_DEPTH = 6

#: The classes that an annotation allows besides None, and the column's type without and with `validate=True`. The
#: cells of any other annotation stay text, which a worker that validates converts.
_TABLE: list[tuple[set[type], str, str]] = [
    ({bool}, "bool", "bool"),
    ({int}, "int", "int"),
    ({float}, "float", "float"),
    ({int, float}, "str", "decimal"),
    ({Decimal}, "str", "decimal"),
    ({Decimal, int}, "str", "decimal"),
    ({Decimal, float}, "str", "decimal"),
    ({Decimal, int, float}, "str", "decimal"),
    ({date}, "str", "day"),
    ({datetime}, "str", "datetime"),
    ({list}, "json", "json"),
    ({dict}, "json", "json"),
]


class ColumnType(NamedTuple):
    """See `readers.kinds` for the notation."""

    #: From an annotation that names one class, with or without None.
    direct: str
    #: Also from a union, an alias, a NewType or a Literal.
    resolved: str


def column_types(handler: HandlerSpec, names: Sequence[str], *, positional: bool) -> list[ColumnType]:
    """Return the type for each of these arguments. Raises ConfigError if the annotations cannot be read."""
    if handler.batch and handler.signature is None:
        raise ConfigError(
            f"--types handler: {handler.name} is a batch handler, so its annotations do not describe a row. "
            "Give it a signature=, or use --types COL:TYPE,... instead."
        )
    function = handler.signature or handler.function
    try:
        hints = get_type_hints(function)
        full_hints = get_type_hints(function, include_extras=True)
    except Exception as error:
        raise ConfigError(
            f"--types handler: the annotations of {handler.name} can't be read ({error}); list the types with --types"
        ) from error
    if positional:
        parameters = signature_of(function).parameters.values()
        leading = [one.name for one in parameters if one.kind in (one.POSITIONAL_ONLY, one.POSITIONAL_OR_KEYWORD)]
        names = [*leading[: len(names)], *names[len(leading) :]]
    types = []
    for name in names:
        direct = _direct_type(hints.get(name), validate=handler.validate)
        types.append(ColumnType(direct, _resolved_type(full_hints.get(name), direct, validate=handler.validate)))
    return types


def converted_types(handler: HandlerSpec, keys: Sequence[int | str], conversion: Conversion) -> list[ColumnType]:
    """Return the type for each position or keyword of an import that converts. An unusable annotation gives text."""
    types = []
    for key in keys:
        hint = Any if handler.types.cell_converter(key) is None else handler.types.annotation_at(key)
        without_extras = get_type_hints(SimpleNamespace(__annotations__={"hint": hint}), {})["hint"]
        direct = _direct_type(without_extras, validate=True)
        resolved = _resolved_type(hint, direct, validate=True)
        if conversion.reads_raw_text and has_text_validator(hint):
            name = Kind.parse(resolved).name
            direct = resolved = f"{name} as text" if name in _REGIONAL_KINDS else "str"
        types.append(ColumnType(direct, resolved))
    return types


def annotation_or_any(types: ArgumentTypes, key: int | str) -> Any:
    with ignoring_failure():
        return types.annotation_at(key)
    return Any


def has_text_validator(hint: Any, depth: int = 0) -> bool:
    """Return whether a validator gets the whole value before it is converted. One for a list's items does not."""
    if type(hint).__module__.startswith("pydantic") and type(hint).__name__ in _TEXT_VALIDATORS:
        return True
    return depth < _MAX_DEPTH and any(has_text_validator(one, depth + 1) for one in _parts(hint))


def allows_none_directly(hint: Any, depth: int = 0) -> bool:
    """Return whether None is allowed outside of any such validator, as in `Annotated[int, validator] | None`."""
    if not has_text_validator(hint):
        return NoneType in allowed_classes(hint)
    if get_origin(hint) is Annotated and any(map(has_text_validator, get_args(hint)[1:])):
        return False
    return depth < _MAX_DEPTH and any(allows_none_directly(one, depth + 1) for one in _parts(hint))


def _parts(hint: Any) -> Sequence[Any]:
    """Return the members of a union, the arguments of Annotated, or the target of an alias or a NewType."""
    if get_origin(hint) in (Annotated, Union, UnionType):
        return get_args(hint)
    try:
        return targets_of(hint)
    except NameError:
        return []


def converts_positions(handler: HandlerSpec) -> bool:
    """Return whether positional cells can be converted. A decorator may supply arguments, which shifts the others."""
    return handler.signature is not None or not is_decorated(handler.function)


def is_plain(annotation: Any, depth: int = 0) -> bool:
    """Return whether JSON can hold every value of an annotation, so that no worker has to convert it."""
    from batchq.core.values.conversion import mentions_pydantic

    if depth > _MAX_DEPTH or mentions_pydantic(annotation):
        return False
    for member in members_of(annotation):
        kind, inner = get_origin(member) or member, get_args(member)
        if kind not in _JSON_CLASSES:
            return False
        if kind is dict and inner and inner[0] is not str:
            # The keys of a JSON object are text.
            return False
        if not all(is_plain(one, depth + 1) for one in inner):
            return False
    return True


def allowed_classes(annotation: Any) -> set[Any]:
    try:
        return set(map(_class_of, members_of(annotation)))
    except NameError:
        # The target of a `type` statement may be imported only for type checkers.
        return {Any}


def may_be_structure(kind: Any) -> bool:
    return kind in (Any, object) or (isinstance(kind, type) and is_structure(kind))


def _class_of(member: Any) -> Any:
    kind = get_origin(member) or member
    if is_typeddict(kind):
        return dict
    # An annotation can be any expression, even one that cannot be hashed.
    return kind if isinstance(kind, type) else None


def _look_up(classes: set[Any], *, validate: bool) -> str:
    for allowed, plain, validated in _TABLE:
        if allowed == classes:
            return validated if validate else plain
    return "str"


def _direct_type(hint: Any, *, validate: bool) -> str:
    members = get_args(hint) if get_origin(hint) in (Union, UnionType) else (hint,)
    classes = [_class_of(one) for one in members if one is not NoneType]
    if str in classes or len(classes) != 1:
        return "str"
    kind = _look_up(set(classes), validate=validate)
    if NoneType in members and (validate or kind != "str"):
        return f"{kind}?"
    return kind


def _resolved_type(hint: Any, direct: str, *, validate: bool) -> str:
    """Return a column's type once unions and aliases are resolved, or `direct` if that must stay.

    Without validation, only the job could hold the converted value, and that would change every row's digest.
    """
    if not validate or direct not in ("str", "str?"):
        return direct
    classes = allowed_classes(hint)
    optional = "?" if NoneType in classes else ""
    classes.discard(NoneType)
    kind = _look_up(classes, validate=validate)
    # This loads msgspec, which a handler without validation does not need.
    from batchq.core.values.conversion import mentions_pydantic

    if direct == "str?" and mentions_pydantic(hint):
        # Such a column holds a nested object as text, which `Json[Model]` or a validator may require.
        return direct
    if all(map(may_be_structure, classes)):
        return "str? as value" if optional else direct
    if kind == "str" or mentions_pydantic(hint):
        return direct
    return f"{kind}{optional} as {direct}"
