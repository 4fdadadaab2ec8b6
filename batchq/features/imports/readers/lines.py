"""Splits a stream of blocks into physical lines, in bounded memory. Lines are bytes and keep their endings.

Only LF, CRLF and CR end a line. Other separators, such as U+2028 and form feed, are ordinary text.
"""

from collections.abc import Iterable, Iterator
from itertools import chain
from typing import NamedTuple

from batchq.features.imports.readers.rows import RAW_MAX

#: A block that ends with this byte may have split a CRLF.
_CR = b"\r"


class LongLine(NamedTuple):
    """A line that exceeds the limit: its start, its size and its number of quotes."""

    head: bytes
    size: int
    quotes: int


def split_lines(blocks: Iterator[bytes], limit: int, quote: bytes = b"") -> Iterator[bytes | LongLine]:
    """Yield each line with its ending, or a LongLine if it exceeds `limit`. The last line needs no ending."""
    return chain.from_iterable(lines_by_block(blocks, limit, quote))


def lines_by_block(blocks: Iterator[bytes], limit: int, quote: bytes) -> Iterator[Iterable[bytes | LongLine]]:
    """Yield the lines of `split_lines` in groups that need no further input."""
    rest = b""
    for block in blocks:
        data = rest + block
        found = data.splitlines(True)
        # A CR at the end may be half of a CRLF.
        rest = b"" if data.endswith(b"\n") else found.pop()
        if len(data) > limit:
            yield (line if len(line) <= limit else _long(line, quote) for line in found)
        else:
            yield found
        if len(rest) > limit:
            long, rest = _skip(blocks, rest, quote)
            yield (long,)
    if rest:
        # This is usually one line, but the text after a skipped long line can hold several.
        yield (line if len(line) <= limit else _long(line, quote) for line in rest.splitlines(True))


def _long(line: bytes, quote: bytes) -> LongLine:
    return LongLine(line[:RAW_MAX], len(line), line.count(quote) if quote else 0)


def _skip(blocks: Iterator[bytes], begun: bytes, quote: bytes) -> tuple[LongLine, bytes]:
    """Skip to the end of a line that is too long. Return its LongLine and the bytes that follow it."""
    head, size, quotes = _long(begun.rstrip(_CR), quote)
    data = begun[size:]
    for block in blocks:
        data += block
        first = data.splitlines(True)[0]
        if first.endswith(b"\n") or (first.endswith(_CR) and len(first) < len(data)):
            size, quotes = size + len(first), quotes + (first.count(quote) if quote else 0)
            return LongLine(head, size, quotes), data[len(first) :]
        data = _CR if first.endswith(_CR) else b""
        size, quotes = size + len(first) - len(data), quotes + (first.count(quote) if quote else 0)
    return LongLine(head, size + len(data), quotes), b""
