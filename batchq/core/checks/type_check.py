"""Finds the JSON arguments that are not of their annotated types. It converts nothing, and runs no validator.

None fits every annotation, and only the first item of a list or a dict is examined.
"""

from __future__ import annotations

import inspect
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import is_dataclass
from enum import Enum, EnumType
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, NamedTuple, Union, get_args, get_origin

from batchq.core.formats.record import tagged_entry
from batchq.core.handlers.mistakes import Mistake
from batchq.core.handlers.registry import HandlerSpec, Registry
from batchq.core.util import hints
from batchq.core.values.annotations import JSON_CLASSES, only_validates, targets_of

#: This also ends the search in a recursive alias.
_MAX_DEPTH = 6
#: The most parameters that one message describes.
_MAX_NAMED = 10
_KEYWORD = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY)
_POSITIONAL = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)


class _Rule(NamedTuple):
    #: The classes that the annotation allows, besides None.
    classes: list[Any]
    #: The JSON types that do not fit, and the containers that fit only if their items do, with the rule for those.
    suspects: dict[type, _Rule | None]


class Mismatch(NamedTuple):
    parameter: str
    received: type
    expected: list[Any]
    is_item: bool

    def __str__(self) -> str:
        subject = f"an item of {self.parameter}" if self.is_item else self.parameter
        return f"{subject} as {self.received.__name__} instead of {' | '.join(one.__name__ for one in self.expected)}"

    @property
    def expects_structure(self) -> bool:
        return any(map(is_structure, self.expected))

    @property
    def is_convertible(self) -> bool:
        """Validation turns no other value into a string, and most strings are not the JSON of a structure."""
        return str not in self.expected and self.expects_structure == (self.received in (list, dict))


class TypeCheck:
    """Checks the calls of one handler. It finds nothing if validation, a decorator or middleware may convert them."""

    def __init__(self, spec: HandlerSpec, registry: Registry, *, sees_call: bool = False) -> None:
        """`sees_call` means that the caller confirms each mismatch after the middleware has run."""
        self._spec = spec
        #: By position and by keyword, the parameter's name and its rule.
        self._rules: dict[int | str, tuple[str, _Rule]] = {}
        if spec.validate or (registry.may_change_arguments and not sees_call):
            return
        for position, parameter in enumerate(spec.types.own_parameters()):
            try:
                rule = _rule_of(spec.types.annotation(parameter.name))
            except Exception:  # noqa: BLE001 - an annotation can be any expression, and is then not checked
                continue
            if parameter.kind in _KEYWORD:
                self._rules[parameter.name] = parameter.name, rule
            if parameter.kind in (*_POSITIONAL, parameter.VAR_POSITIONAL):
                self._rules[position] = parameter.name, rule

    def suspects(self) -> dict[int | str, Collection[type]]:
        """By position and by keyword, return the types of the values in which `find` may find a mismatch."""
        return {key: rule.suspects for key, (_, rule) in self._rules.items() if rule.suspects}

    def find(self, args: Sequence[Any], kwargs: Mapping[str, Any], typed: Sequence[object] = ()) -> list[Mismatch]:
        """Return the arguments that do not fit their annotations.

        The arguments that `typed` lists are skipped, because the worker converts them.
        """
        found = []
        for key, value in (*enumerate(args), *kwargs.items()):
            if key not in self._rules or key in typed or tagged_entry(key) in typed:
                continue
            if mismatch := self.mismatch(key, value):
                found.append(mismatch)
        return found

    def mismatch(self, key: int | str, value: Any) -> Mismatch | None:
        """Check the argument at a position or keyword that has a rule."""
        parameter, outer = self._rules[key]
        rule = outer
        while (kind := type(value)) in rule.suspects:
            item_rule = rule.suspects[kind]
            if item_rule is None:
                return Mismatch(parameter, kind, rule.classes, is_item=rule is not outer)
            if not value:
                break
            value = value[0] if kind is list else next(iter(value.values()))
            rule = item_rule
        return None

    def mistake(self, found: Sequence[Mismatch]) -> Mistake:
        name = self._spec.name
        listed = ", ".join(map(str, found[:_MAX_NAMED]))
        if len(found) > _MAX_NAMED:
            listed += f", and {len(found) - _MAX_NAMED} more"
        remedy = self._remedy(found)
        why = f"{name} receives {listed}. {remedy} If that is intended, annotate the type that arrives."
        return Mistake("wrong_type", name, f"{why} {hints.THEN_RELOAD}")

    def _can_validate(self, found: Sequence[Mismatch]) -> bool:
        return not self._spec.types.unusable_annotations({one.parameter for one in found})

    def _remedy(self, found: Sequence[Mismatch]) -> str:
        if self._can_validate(found) and all(one.is_convertible for one in found):
            return "To convert the arguments, use @app.job(validate=True)."
        remedy = "Send the annotated type, or convert the value in the handler."
        if any(isinstance(kind, EnumType) for one in found for kind in one.expected):
            return f"{remedy} A Literal of enum members is never restored, so annotate its enum instead."
        return remedy


def wrong_types(registry: Registry, name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Mistake | None:
    """Check one call with JSON arguments, if the app has its handler."""
    if name not in registry:
        return None
    spec = registry.get(name)
    check = TypeCheck(spec, registry)
    found = [one for one in check.find(args, kwargs) if one.parameter not in spec.restores]
    return check.mistake(found) if found else None


def _rule_of(annotation: Any, depth: int = 0) -> _Rule:
    members = [one for one in members_of(annotation, depth) if one not in (None, NoneType)]
    rule = _Rule(list(dict.fromkeys(get_origin(one) or one for one in members)), {})
    if not members:
        return rule
    for kind in JSON_CLASSES:
        fitting = [one for one in members if _may_fit(kind, get_origin(one) or one)]
        if not fitting:
            rule.suspects[kind] = None
        elif len(fitting) == 1 and (item := _item_annotation(kind, fitting[0])) is not Any:
            item_rule = _rule_of(item, depth + 1)
            if item_rule.suspects:
                rule.suspects[kind] = item_rule
    return rule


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


def _may_fit(kind: type, expected: Any) -> bool:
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


def _item_annotation(kind: type, annotation: Any) -> Any:
    origin, arguments = get_origin(annotation), get_args(annotation)
    is_list = kind is list and origin in (list, Sequence, Collection, Iterable)
    is_dict = kind is dict and origin in (dict, Mapping)
    if arguments and (is_list or is_dict):
        return arguments[-1]
    return Any


def is_structure(expected: type) -> bool:
    """Whether its values are stored as JSON arrays or objects."""
    if issubclass(expected, str | bytes | bytearray | Enum):
        return False
    return issubclass(expected, Iterable) or is_dataclass(expected) or hasattr(expected, "__struct_fields__")
