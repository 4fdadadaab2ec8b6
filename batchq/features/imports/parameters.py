"""A handler's parameters as an import sees them.

A resumed import does not see the optional parameters that a deployment has added. It would otherwise accept other rows
or columns than before, which would shift its chunks.
"""

from __future__ import annotations

from collections.abc import Container
from inspect import Parameter, Signature
from typing import Any

from batchq.core.arity import Arity, signature_of
from batchq.core.registry import HandlerSpec
from batchq.features.imports.annotations import allowed_classes, may_be_structure

_NAMED = (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY)


def arity_of(signature: Signature, name: str) -> Arity:
    def stand_in() -> None: ...

    vars(stand_in)["__signature__"] = signature
    return Arity(stand_in, name)


class Parameters:
    def __init__(self, handler: HandlerSpec | None, recorded: dict[str, str] | None = None) -> None:
        """`recorded` is the `shape` with which the import began."""
        self.arity = None if handler is None else handler.arity()
        self.added: set[str] = set()
        found: list[Parameter] = []
        if handler is not None and self.arity is not None:
            function = handler.signature or handler.function
            found = list(signature_of(function).parameters.values())
            if recorded is not None:
                self.added = {one.name for one in found if one.name not in recorded and one.default is not one.empty}
            if self.added:
                found = [one for one in found if one.name not in self.added]
                outer = signature_of(function, follow_wrapped=False).parameters.values()
                self.arity = arity_of(Signature([one for one in outer if one.name not in self.added]), handler.name)
        self._handler = handler
        self._required = [one.name for one in found if one.kind in _NAMED and one.default is one.empty]
        self.names = [one.name for one in found if one.kind in _NAMED]
        self.takes_any_name = self.arity is None or any(one.kind is one.VAR_KEYWORD for one in found)
        #: All that decides which rows fit: each parameter's kind, with "?" if it is optional.
        self.shape = {one.name: one.kind.name + ("" if one.default is one.empty else "?") for one in found}

    def classes(self, name: str) -> set[Any]:
        """Return the classes that a parameter's annotation allows."""
        assert self._handler is not None
        try:
            return allowed_classes(self._handler.types.annotation(name))
        except Exception:  # noqa: BLE001 - an annotation can be any expression
            return {Any}

    def whole_row_advice(self, given: Container[str]) -> str:
        """Return advice if the only required parameter is not among the `given` ones, and could hold a row."""
        if len(self._required) != 1:
            return ""
        [name] = self._required
        if name in given or not any(map(may_be_structure, self.classes(name))):
            return ""
        return (
            f"Each column is one keyword argument. To receive the whole row as a dict, replace the parameter {name} "
            f"and its annotation with **{name}. The handler can then build a model with Model(**{name})."
        )
