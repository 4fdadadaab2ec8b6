"""Converts the cells that an import has left as they were, usually because it had no app."""

import re
from collections.abc import Callable, Iterable
from datetime import timedelta
from functools import lru_cache
from numbers import Number
from typing import TYPE_CHECKING, Any

from batchq.core.values.annotations import is_plain_json

if TYPE_CHECKING:
    from batchq.core.values.conversion import Converter

#: Only its column shows whether this is a fraction or has a thousands separator.
AMBIGUOUS_POINT = re.compile(r"\s*[+-]?[1-9][0-9]{0,2}\.[0-9]{3}\s*")


class CellReader:
    """Reads text that its annotation does not allow, and plain JSON for the types that JSON lacks."""

    def __init__(
        self, classes_at: Callable[[int | str], frozenset[type]], converter_at: Callable[[int | str], Converter | None]
    ) -> None:
        # Each JSON row can have other keys.
        self.classes_at = lru_cache(maxsize=4096)(classes_at)
        self._converter_at = lru_cache(maxsize=4096)(converter_at)

    def read(self, args: list[Any], kwargs: dict[str, Any]) -> None:
        """Convert the arguments that are still plain JSON, in place. Raises TypeError or ValueError."""
        if args:
            self._read(args, enumerate(args))
        self._read(kwargs, kwargs.items())

    def _read(self, values: Any, items: Iterable[tuple[Any, Any]]) -> None:
        for key, cell in items:
            if type(cell) in self.classes_at(key) and is_plain_json(cell):
                values[key] = self._value(key, cell, f"args[{key}]" if type(values) is list else f"kwargs.{key}")

    def _value(self, key: int | str, cell: Any, path: str) -> Any:
        if (converter := self._converter_at(key)) is None:
            return cell
        value = converter.restore(cell, path)
        if type(cell) is str and isinstance(value, Number | timedelta) and AMBIGUOUS_POINT.fullmatch(cell):
            raise ValueError(
                f"{path}: the point may separate thousands. If it is a decimal point, give the handler validate=True. "
                "Otherwise remove it from the value, or import a table with both --job and --app."
            )
        return value
