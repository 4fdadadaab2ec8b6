"""The notation for a column's type.

Users write `int`, or `int?` if the column is optional. `--types handler` can add how the job stores the value:

- `str? as value`: an empty cell becomes null, and any other value, also of JSON or Parquet, stays as it is.
- `int as str`, `int? as str?`: the job gets what it would get from a `str` or `str?` column, unless the worker would
  then read another value. Releases up to 0.8.0 left these columns to the worker, and their digests must stay valid.
- `int as text`: the job gets the cell for its parameter's own validator. The type only helps to detect the spelling.
"""

from contextlib import suppress
from decimal import Decimal
from typing import Any, NamedTuple

from batchq.core.values.cells import Cell, convert_alone, is_null


class Kind(NamedTuple):
    name: str
    is_optional: bool
    stored_as: str

    @classmethod
    def parse(cls, text: str) -> Kind:
        name, _, stored_as = text.partition(" as ")
        return cls(name.removesuffix("?"), name.endswith("?"), stored_as)

    @property
    def stores_null(self) -> bool:
        """Whether the job gets null for an empty cell."""
        return self.is_optional and self.stored_as != "str"

    @property
    def is_text(self) -> bool:
        """Whether the reader converts no cell that has a value."""
        return self.name == "str" or self.stored_as == "text"

    @property
    def reading(self) -> tuple[str, bool]:
        """Two types with the same reading give the same value to a cell that is not empty."""
        return ("str", False) if self.is_text else (self.name, self.keeps_text)

    @property
    def reads_only_text(self) -> bool:
        return self.stored_as in ("value", "str", "text")

    @property
    def keeps_text(self) -> bool:
        return self.stored_as in ("str", "str?")

    def text_or_value(self, read: Cell, text: str) -> Any:
        """Return the text if the worker reads it as the column's converter does. Raises ValueError."""
        if self.is_optional and is_null(text):
            return str(text)
        if self.name == "int" and text.isascii() and text.removeprefix("-").isdecimal():
            # As text, a number can have more than 64 bits.
            return str(text)
        value = read(text)
        with suppress(ValueError):
            alone = convert_alone(str(text), self.name)
            if alone == value or (self.name == "decimal" and Decimal(alone) == Decimal(value)):
                return str(text)
        return value


def without_text(types: dict[str, str]) -> dict[str, str]:
    """Adapt a handler's types to JSON and Parquet. Its `str` means only that the annotation needs no conversion."""
    return {name: kind for name, kind in types.items() if kind != "str"}
