"""Finds the JSON arguments that are not of their annotated types. It converts nothing, and runs no validator.

None fits every annotation, and only the first item of a list or a dict is examined.
"""

import inspect
from collections.abc import Collection, Iterable, Mapping, Sequence
from enum import EnumType
from types import NoneType
from typing import Any, NamedTuple, get_args, get_origin

from batchq.core.formats.record import tagged_entry
from batchq.core.handlers.mistakes import Mistake
from batchq.core.handlers.registry import HandlerSpec, Registry
from batchq.core.util import hints
from batchq.core.values.annotations import JSON_CLASSES, ignoring_failure, is_structure, may_fit, members_of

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
            # An annotation that fails is not checked.
            with ignoring_failure():
                rule = _rule_of(spec.types.annotation(parameter.name))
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

    def is_converted(self, mismatch: Mismatch, *, is_imported: bool) -> bool:
        """Whether a worker gives this argument its annotated type, or else parks the job."""
        is_text_cell = is_imported and mismatch.received is str and not mismatch.is_item
        return mismatch.parameter in self._spec.restores or (is_text_cell and not self._spec.has_validate)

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
    found = [one for one in check.find(args, kwargs) if not check.is_converted(one, is_imported=False)]
    return check.mistake(found) if found else None


def _rule_of(annotation: Any, depth: int = 0) -> _Rule:
    members = [one for one in members_of(annotation, depth) if one not in (None, NoneType)]
    rule = _Rule(list(dict.fromkeys(get_origin(one) or one for one in members)), {})
    if not members:
        return rule
    for kind in JSON_CLASSES:
        fitting = [one for one in members if may_fit(kind, get_origin(one) or one)]
        if not fitting:
            rule.suspects[kind] = None
        elif len(fitting) == 1 and (item := _item_annotation(kind, fitting[0])) is not Any:
            item_rule = _rule_of(item, depth + 1)
            if item_rule.suspects:
                rule.suspects[kind] = item_rule
    return rule


def _item_annotation(kind: type, annotation: Any) -> Any:
    origin, arguments = get_origin(annotation), get_args(annotation)
    is_list = kind is list and origin in (list, Sequence, Collection, Iterable)
    is_dict = kind is dict and origin in (dict, Mapping)
    if arguments and (is_list or is_dict):
        return arguments[-1]
    return Any
