"""What readers hand on: a row with its value, or a row that can't be read with the reason. Both know their lines."""

from __future__ import annotations

import codecs
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from batchq.core.json import orjson
from batchq.core.text import abridge

#: What is kept of the text of a rejected row.
RAW_MAX = 64 << 10
REASON_MAX = 500
#: A record's text may be so many times longer than what it holds: escapes, doubled quotes, blanks.
TEXT_FACTOR = 4


class Unreadable(Exception):
    """The input ends here for us: what stands behind this place can't be read. What came before is good."""


class InputRefused(Exception):
    """The input as a whole is not what was said, or can't be understood. Found before its first row."""


class Row(NamedTuple):
    """A row that could be read."""

    #: The physical line on which it begins, from 1.
    line: int
    #: Positional arguments, or keyword arguments.
    value: list[Any] | dict[str, Any]
    #: Its text as it stands in the input, in pieces.
    raw: Sequence[bytes]


class Bad(NamedTuple):
    """A row that becomes no job."""

    line: int
    reason: str
    raw: Sequence[bytes]
    #: The last physical line of it; 0: the same.
    last: int = 0
    #: The bytes of its text, where `raw` is only their beginning; 0: all are there.
    size: int = 0

    def record(self, file: str, encoding: str, errors: str) -> bytes:
        """One line of a rejects file. `encoding`, `errors`: how the text is read."""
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


@dataclass(frozen=True, slots=True)
class Opened:
    """The rows of an input, and how they are read."""

    rows: Iterator[Row | Bad]
    #: What was decided, for the user.
    notes: list[str]
    #: The decisions that identify the import. Newer ones are left out at their defaults, so that a plain file keeps
    #: the idempotency keys that it had in 0.1.0.
    facts: dict[str, object]
    names: list[str] = field(default_factory=list)
    positional: bool = False
    #: The sheet or array, if the file has several. Each is a separate import.
    section: str = ""
    #: Whether the rows continue an import that 0.1.0 started.
    legacy: bool = False


def listed(names: Iterable[str], most: int = 300) -> str:
    """Join names for a message of bounded length."""
    return shorten(", ".join(names), most)


def shorten(text: str, most: int = 60) -> str:
    """The text for a message, cut."""
    return text if len(text) <= most else text[: most - 1] + "…"
