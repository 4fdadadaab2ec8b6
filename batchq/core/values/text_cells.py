"""Converts the cells that an import has left as they were, usually because it had no app."""

from __future__ import annotations

import re
from collections.abc import Container, Iterable
from contextlib import suppress
from datetime import timedelta
from functools import lru_cache
from numbers import Number
from typing import Any

from batchq.core.values.annotations import JSON_CLASSES, allows_text
from batchq.core.values.arguments import ArgumentTypes

#: Only its column shows whether this is a fraction or has a thousands separator.
AMBIGUOUS_POINT = re.compile(r"\s*[+-]?[1-9][0-9]{0,2}\.[0-9]{3}\s*")


class CellReader:
    """Reads text that its annotation does not allow, and plain JSON for the types that JSON lacks."""

    def __init__(self, types: ArgumentTypes) -> None:
        self._types = types
        # Each JSON row can have other keys.
        self.classes_at = lru_cache(maxsize=4096)(self._classes_at)
        self._converter_at = lru_cache(maxsize=4096)(types.cell_converter)

    def _classes_at(self, key: int | str) -> frozenset[type]:
        """Return the classes of the values that need a conversion at a position or keyword."""
        if self._types.restorer(key) is not None:
            return frozenset(JSON_CLASSES)
        # An annotation can be any expression. One that fails does not apply.
        with suppress(Exception):
            if self._types.own_parameters() and not allows_text(self._types.annotation_at(key)):
                return frozenset([str])
        return frozenset()

    def read(self, args: list[Any], kwargs: dict[str, Any], typed: Container[object] = ()) -> None:
        """Convert the arguments that are not `typed`, in place. Raises TypeError or ValueError."""
        if args:
            self._read(args, enumerate(args), typed)
        self._read(kwargs, kwargs.items(), typed)

    def _read(self, values: Any, items: Iterable[tuple[Any, Any]], typed: Container[object]) -> None:
        for key, cell in items:
            if type(cell) in self.classes_at(key) and key not in typed:
                values[key] = self._value(key, cell, f"args[{key}]" if type(values) is list else f"kwargs.{key}")

    def _value(self, key: int | str, cell: Any, path: str) -> Any:
        if (converter := self._converter_at(key)) is None:
            return cell
        value = converter.restore(cell, path)
        if type(cell) is str and isinstance(value, Number | timedelta) and AMBIGUOUS_POINT.fullmatch(cell):
            raise ValueError(
                f"{path}: the point may separate thousands. If it is a decimal point, give the handler validate=True. "
                "Otherwise import the file with --app."
            )
        return value
