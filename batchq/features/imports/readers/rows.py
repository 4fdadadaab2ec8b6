"""The results of the readers: valid rows with their values, and rejected rows with a reason."""

import codecs
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple

from batchq.core.util.json import orjson
from batchq.core.util.text import abridge

#: The maximum bytes of text, and characters of the reason, that are kept for a rejected row.
RAW_MAX = 64 << 10
REASON_MAX = 500
#: Starts the reason for a table's row that must not overwrite a later one.
HAS_LATER_ROW = "a later row has the same key"


class Unreadable(Exception):
    """The rest of the input cannot be read. The rows before this point are valid."""


class InputRefused(Exception):
    """The whole input is unreadable or does not match the options. Raised before the first row."""


class StoredText(str):
    """A cell that the file stores as text, so that a spreadsheet has not read it as a number or a date."""


class InvalidCell(str):
    """A workbook's error value, or a formula whose result is not stored in the file."""


class Row(NamedTuple):
    """A row that could be read."""

    #: The physical line on which the row starts, counted from 1.
    line: int
    #: Positional arguments, or keyword arguments.
    value: list[Any] | dict[str, Any]
    #: The row's original text, in pieces.
    raw: Sequence[bytes]


class TextRows(Row):
    """Rows for a table that start on consecutive lines. For each, `value` has its CSV text, and `raw` its original."""

    __slots__ = ()
    value: list[str]

    def part(self, start: int, end: int) -> TextRows:
        return TextRows(self.line + start, self.value[start:end], self.raw[start:end])

    def __reduce__(self) -> tuple[Any, ...]:
        if len(self.value) == 1:
            return TextRows, tuple(self)
        # Each of several rows has one line. Pickling them one by one would take several times as long.
        return _split_rows, (self.line, "\n".join(self.value), b"".join(self.raw))


def _split_rows(line: int, text: str, raw: bytes) -> TextRows:
    return TextRows(line, text.split("\n"), raw.splitlines(keepends=True))


#: Takes the constructor's arguments as a tuple, and saves a Python call per row.
new_row: Callable[[tuple[int, object, Sequence[bytes]]], Row] = partial(tuple.__new__, Row)


class UnreadableRow(NamedTuple):
    """A rejected row."""

    line: int
    reason: str
    raw: Sequence[bytes]
    #: The row's last physical line, or 0 if that is `line`.
    last: int = 0
    #: The size of the row's text if `raw` holds only its start, and otherwise 0.
    size: int = 0

    def record(self, file: str, encoding: str, errors: str) -> bytes:
        """Return the row as a line of a rejects file. `encoding` and `errors` are used to decode its text."""
        text = b"".join(self.raw).rstrip(b"\r\n")
        size = self.size or len(text)
        entry: dict[str, Any] = {"file": file, "line": self.line}
        if self.last > self.line:
            entry["last_line"] = self.last
        entry["reason"] = abridge(self.reason, REASON_MAX)
        kept = text[:RAW_MAX]
        try:
            # The cut may be in the middle of a character.
            entry["raw"] = codecs.getincrementaldecoder(encoding)(errors).decode(kept, size <= len(kept))
        except UnicodeDecodeError:
            # Latin-1 keeps each byte as one character.
            entry["raw"], entry["raw_is"] = kept.decode("latin-1"), "latin-1"
        if size > len(kept):
            entry["raw_bytes"] = size
        return orjson.dumps(entry, option=orjson.OPT_APPEND_NEWLINE)


def listed(names: Iterable[str], max_length: int = 300) -> str:
    """Join names for a message of bounded length."""
    return shorten(", ".join(names), max_length)


def shorten(text: str, max_length: int = 60) -> str:
    """Truncate text for a message."""
    return text if len(text) <= max_length else text[: max_length - 1] + "…"
