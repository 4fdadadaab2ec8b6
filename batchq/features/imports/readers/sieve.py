"""Lets a feed skip the lines of a CSV file that its last import has read, before they are parsed.

A line is known by a hash of its bytes. The hash is seeded with all the rules that read the line, and with what the rows
above it have decided, such as a column's currency. So a known line gives the same row as before, and decides nothing.
"""

import re
from collections import deque
from collections.abc import Callable, Sequence
from itertools import repeat
from typing import Any, Protocol

from xxhash import xxh3_64_intdigest, xxh32_intdigest

from batchq.features.imports.readers.rows import Row, UnreadableRow

#: Stands for the hash of a line that must be read in every import.
UNKNOWN = 0
#: Skipping fewer consecutive lines takes longer than reading them.
_MIN_RUN = 4
#: The text of a function has its address, which differs in each process.
_ADDRESS = re.compile(r" at 0x[0-9a-fA-F]+")


class Reader(Protocol):
    @property
    def line(self) -> int:
        """The last line that has been taken from the input."""

    @property
    def doubtful_line(self) -> int:
        """The last line whose row may depend on more than its bytes and the state."""

    def rules(self) -> object:
        """Describe what the header and the sample have decided."""

    def state(self) -> object:
        """Describe what the later rows have decided, or return None while each row changes that."""

    def read_known(self, number: int, line: bytes) -> Row:
        """Return the row of a line that was skipped."""


def hashes_of(lines: Sequence[bytes], seed: int) -> list[int]:
    return list(map(xxh3_64_intdigest, lines, repeat(seed)))


class Sieve:
    """It skips nothing until `begin`."""

    def __init__(self, reader: Reader) -> None:
        self._reader = reader
        self.read_known = reader.read_known
        self._rules = ""
        #: The known lines that have not been skipped. A line is skipped only once, so that a copy of it is read.
        self.unseen: set[int] = set()
        self._on_skip: Callable[[int, list[bytes], int], None] = lambda first, lines, seed: None
        self._state: object = None
        self._seed: int | None = None
        #: Every line after this one has been read in the present state.
        self._changed_line = 0
        #: For the reader's buffer: its last line and the seed, its lines, their hashes, and which of them are known.
        self._buffer: tuple[int, int | None] = (0, None)
        self._lines: list[bytes] = []
        self._hashes: list[int] = []
        self._is_known = b""

    def begin(self, rules: object, known: set[int], on_skip: Callable[[int, list[bytes], int], None]) -> None:
        """Begin to skip the known lines.

        `on_skip` gets the number of the first of some consecutive lines, those lines, and their seed.
        """
        self._rules = ascii((rules, self._reader.rules()))
        self.unseen, self._on_skip = known, on_skip
        self._follow_state()

    def _follow_state(self) -> None:
        if (state := self._reader.state()) != self._state:
            self._state, self._changed_line = state, self._reader.line
            self._seed = xxh32_intdigest(_ADDRESS.sub("", self._rules + ascii(state)).encode())

    def hashes(self, rows: Sequence[Any]) -> list[int]:
        """Return the hash by which the next import may know each of the rows that were read last."""
        self._follow_state()
        if self._seed is None:
            return [UNKNOWN] * len(rows)
        above = max(self._changed_line, self._reader.doubtful_line)
        lines = [line for row in rows for line in row.raw]
        are_single = len(lines) == len(rows) and UnreadableRow not in map(type, rows)
        if are_single and rows[0].line > above and not _may_be_rounded(b"".join(lines)):
            return hashes_of(lines, self._seed)
        return [self._hash(row, self._seed) if row.line > above else UNKNOWN for row in rows]

    def _hash(self, row: Row | UnreadableRow, seed: int) -> int:
        if isinstance(row, UnreadableRow) or len(row.raw) > 1 or _may_be_rounded(row.raw[0]):
            return UNKNOWN
        return xxh3_64_intdigest(row.raw[0], seed)

    def skip(self, buffered: deque[Any]) -> tuple[int, int]:
        """Remove the known lines from the start of the reader's buffer. Call this only between two records.

        Return their number, and the number of lines that must be read next.
        """
        first = self._reader.line + 1
        self._follow_state()
        if self._buffer != (buffer := (first + len(buffered), self._seed)):
            self._buffer = buffer
            self._look_up(list(buffered))
        start = len(self._is_known) - len(buffered)
        run = self._is_known.find(b"\1" * _MIN_RUN, start)
        if run != start:
            return 0, len(buffered) if run < 0 else run - start
        assert self._seed is not None
        if (end := self._is_known.find(0, start)) < 0:
            end = len(self._is_known)
        self.unseen.difference_update(self._hashes[start:end])
        self._on_skip(first, self._lines[start:end], self._seed)
        deque(map(deque.popleft, repeat(buffered, end - start)), maxlen=0)
        return end - start, 0

    def _look_up(self, lines: list[Any]) -> None:
        self._lines, self._is_known = lines, bytes(len(lines))
        if self._seed is None or set(map(type, self._lines)) != {bytes}:
            return
        self._hashes = hashes_of(self._lines, self._seed)
        known = self.unseen.intersection(self._hashes)
        is_known = bytes(map(known.__contains__, self._hashes))
        has_copies = is_known.count(1) > len(known)
        if not has_copies:
            self._is_known = is_known


def _may_be_rounded(text: bytes) -> bool:
    """Whether such a number rejects its row depends on the sample. See `rounded`."""
    return b"E+" in text
