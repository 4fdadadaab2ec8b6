"""Reads NDJSON and JSON arrays. No number is rounded, and no duplicate key is silently dropped.

An array is split by scanning for brackets and strings, so that only one element is in memory at a time and an invalid
one can be skipped. ijson would return values or events, but a rejected row is reported with its text.
"""

import re
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from batchq.core.formats.payload import MAX_DEPTH, parse
from batchq.core.util.json import orjson
from batchq.features.imports.readers.encoding import DAMAGED
from batchq.features.imports.readers.lines import LongLine, split_lines
from batchq.features.imports.readers.rows import RAW_MAX, Row, Unreadable, UnreadableRow

#: Gives all digits one form, and likewise whitespace and the cases of two letters.
_ALIKE = bytes.maketrans(b"123456789ED\t\r\n", b"000000000ed   ")
_MANY_DIGITS = b"0" * 17


def read_json(text: bytes) -> Any:
    """Parse like `payload.parse`, but faster if the text needs none of its checks. Raises ValueError or TypeError."""
    try:
        value = orjson.loads(text)
    except ValueError:
        # The error from `parse` includes the position.
        return parse(text)
    if (
        _is_risky(text)
        or text.count(b"{") + text.count(b"[") > MAX_DEPTH
        # Every key is followed by `":`. If there are no more of those than parsed keys, no key is duplicated.
        or text.count(b'":') > _count_keys(value)
    ):
        return parse(text)
    return value


def _is_risky(text: bytes) -> bool:
    """Whether orjson may misread the text, or a space before a colon defeats the count of keys in `read_json`.

    The former are long runs of digits, exponents and escaped surrogates. A regular expression is 15 times as slow.
    """
    text = text.translate(_ALIKE)
    return _MANY_DIGITS in text or b"0e" in text or b"\\ud" in text or b" :" in text


def _count_keys(value: Any) -> int:
    """Count the keys of all objects in a value, at any depth."""
    members: Iterable[Any]
    if type(value) is dict:
        count, members = len(value), value.values()
    elif type(value) is list:
        count, members = 0, value
    else:
        return 0
    for member in members:
        if type(member) is dict or type(member) is list:
            count += _count_keys(member)
    return count


class Shapes:
    """Parses rows. An object holds keyword arguments, and a list positional ones.

    All rows of an input must be of one kind: the given `kind`, or else that of the first row.
    """

    def __init__(
        self, kind: type | None, encoding: str, original_encoding: str, *, allows_scalars: bool = False
    ) -> None:
        #: Whether a string, number or boolean is a row with one argument. A list as the first row turns this off.
        self._allows_scalars = allows_scalars
        self._kind = kind
        self._has_scalars = False
        self._kind_line = 0
        self._encoding = encoding
        self._original_encoding = original_encoding

    def read(self, line: int, text: bytes, last: int = 0) -> Row | UnreadableRow:
        """Parse one row."""
        try:
            value = read_json(text if self._encoding == "utf-8" else text.decode(self._encoding).encode())
        except UnicodeDecodeError as error:
            return UnreadableRow(line, f"invalid {self._encoding} at byte {error.start}", (text,), last)
        except (ValueError, TypeError) as error:
            if self._original_encoding != self._encoding and DAMAGED in text:
                return UnreadableRow(line, f"invalid {self._original_encoding}", (text,), last)
            return UnreadableRow(line, _with_input_position(str(error), line), (text,), last)
        kind = type(value)
        if kind is self._kind:
            self._allows_scalars = self._allows_scalars and self._has_scalars
            return Row(line, value, (text,))
        if self._allows_scalars and kind in (str, int, float, bool):
            self._has_scalars = True
            return Row(line, [value], (text,))
        if self._kind is None and kind in (dict, list):
            self._kind, self._kind_line = kind, line
            return Row(line, value, (text,))
        return UnreadableRow(line, self._describe_wrong_shape(value), (text,), last)

    def _describe_wrong_shape(self, value: object) -> str:
        expected = "an object or a list" if self._kind is None else _NAMES[self._kind]
        since = f" as in line {self._kind_line}" if self._kind_line else ""
        advice = " (--args passes it as one argument)" if self._kind is None and value is not None else ""
        return f"expected {expected}{since}, found {_NAMES.get(type(value), 'a number')}{advice}"


_POSITION = re.compile(r": line (\d+) column (\d+) \(char \d+\)$")


def _with_input_position(message: str, line: int) -> str:
    """Convert the position in a parser's message to the line numbers of the input."""

    def place(found: re.Match[str]) -> str:
        line_offset = int(found[1]) - 1
        return f" at column {found[2]}" + (f" of line {line + line_offset}" if line_offset else "")

    return _POSITION.sub(place, message.removesuffix(" at").replace(" at: line", ": line"))


_NAMES: dict[type | None, str] = {
    dict: "an object",
    list: "a list",
    str: "a string",
    bool: "a boolean",
    type(None): "null",
}


def read_ndjson(blocks: Iterator[bytes], shapes: Shapes, limit: int) -> Iterator[Row | UnreadableRow]:
    """Yield a row for each line. Blank lines are skipped, but count in line numbers."""
    for number, line in enumerate(split_lines(blocks, limit), 1):
        if isinstance(line, LongLine):
            yield UnreadableRow(number, too_long(line.size, limit), (line.head,), size=line.size)
        elif line.strip():
            yield shapes.read(number, line.rstrip())


def too_long(size: int, limit: int) -> str:
    """Return the reason to reject a record that exceeds the limit."""
    return f"a record of {size} bytes exceeds the limit of {limit} (see max_payload)"


# -- one array -------------------------------------------------------------------------------------------------------

TOKEN = re.compile(rb'\\[\s\S]|["\[\]{},]')


def read_array(
    blocks: Iterator[bytes], shapes: Shapes, limit: int, splitter: Splitter | None = None
) -> Iterator[Row | UnreadableRow]:
    """Yield a row for each element. Raises Unreadable if the brackets do not match."""
    for element in (splitter or Splitter(limit)).split(blocks):
        if element.size > limit:
            reason = too_long(element.size, limit)
            yield UnreadableRow(element.line, reason, (element.text,), element.last, element.size)
        else:
            yield shapes.read(element.line, element.text, element.last)


def whole_escapes(blocks: Iterator[bytes]) -> Iterator[bytes]:
    """Move the block boundaries so that none splits a backslash escape."""
    held = b""
    for fresh in blocks:
        block = held + fresh
        held = b"\\" if (len(block) - len(block.rstrip(b"\\"))) % 2 else b""
        yield block.removesuffix(held)


class Element(NamedTuple):
    """The text of one element, or only its start if it exceeds the limit."""

    line: int
    last: int
    text: bytes
    size: int


class Splitter:
    """Splits the text of one array at the commas between its elements, without validating them."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        #: The number of open brackets, which is 1 between elements.
        self._depth = 0
        #: The line that the scan has reached, and the line on which the current element starts.
        self._line = self._begin = 1
        #: The current element's text from earlier blocks, and its size. Above the limit, only its start is kept.
        self._parts: list[bytes] = []
        self._size = 0
        self._is_first = True

    def split(self, blocks: Iterator[bytes]) -> Iterator[Element]:
        quoted = ended = False
        for block in whole_escapes(blocks):
            begin = 0
            for match in TOKEN.finditer(block):
                token = match[0]
                if quoted:
                    quoted = token != b'"'
                    continue
                if ended:
                    break
                if self._depth == 0:
                    self._open(block[: match.end()])
                    begin = match.end()
                elif token == b'"':
                    quoted = True
                elif token in (b"[", b"{"):
                    self._depth += 1
                elif token == b",":
                    if self._depth == 1:
                        yield self._cut(block[begin : match.start()])
                        begin = match.end()
                elif token in (b"]", b"}"):
                    self._depth -= 1
                    if self._depth == 0:
                        ended = True
                        last = self._cut(block[begin : match.start()])
                        begin = match.end()
                        # `[]` has no element.
                        if last.text or not self._is_first:
                            yield last
            self._keep(block[begin:])
            if ended and b"".join(self._parts).strip():
                raise Unreadable(f"line {self._line}: more text follows the end of the array")
        if self._depth or b"".join(self._parts).strip():
            raise Unreadable(f"line {self._line}: the input ends before the array does")

    def _open(self, text: bytes) -> None:
        """Start the array. `text` ends with its opening bracket."""
        before = b"".join(self._parts) + text[:-1]
        if before.strip() or not text.endswith(b"["):
            raise Unreadable(f"line 1: expected [, the beginning of an array, found {(before + text).strip()[:20]!r}")
        self._line += before.count(b"\n")
        self._parts, self._size, self._depth = [], 0, 1

    def _keep(self, text: bytes) -> None:
        """Add text to the current element, which may continue in the next block."""
        if not self._size:
            bare = text.lstrip()
            self._line += text[: len(text) - len(bare)].count(b"\n")
            self._begin, text = self._line, bare
        self._line += text.count(b"\n")
        self._size += len(text)
        if self._size <= self._limit:
            self._parts.append(text)
        elif len(self._parts) != 1 or len(self._parts[0]) < RAW_MAX:
            self._parts = [b"".join([*self._parts, text])[:RAW_MAX]]

    def _cut(self, end: bytes) -> Element:
        """Finish the current element with this text, and return it."""
        self._is_first = self._is_first and self._depth == 0
        self._keep(end)
        text, size = b"".join(self._parts).rstrip(), self._size
        last = self._line - end[len(end.rstrip()) :].count(b"\n") if size else self._line
        self._parts, self._size = [], 0
        return Element(self._begin, max(self._begin, last), text, size if size > self._limit else len(text))
