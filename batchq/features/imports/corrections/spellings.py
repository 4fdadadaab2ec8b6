"""Recognizes the first rows of an import after a spreadsheet has saved them in another spelling.

A file beside the digests has an `_ENTRY` for each of them. An entry depends only on its row, so the file is never
out of date. Its checksums can refuse an import, but never cause a row to be skipped.
"""

import os
import struct
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any
from zlib import crc32

from batchq.features.imports.corrections.difference import Difference
from batchq.features.imports.corrections.digests import SPELLINGS_SUFFIX, digest_of, writing
from batchq.features.imports.corrections.spreadsheet import as_rounded, ungrouped, without_spelling
from batchq.features.imports.readers.rows import Row, UnreadableRow
from batchq.host import native

#: A row's digest and, for each of its two readings, its checksum before and after a spreadsheet rounds long numbers.
_ENTRY = struct.Struct("<11s4I")


def save_spellings(digests_path: str, rows: Sequence[Row | UnreadableRow], arguments_of: Callable[[Any], Any]) -> None:
    """Write the checksums of an import's first rows. Raises ConfigError."""
    entries = []
    for row in rows:
        if type(row) is Row:
            forms = [form for cells in _readings(row) for form in (cells, list(map(as_rounded, cells)))]
            entries.append(_ENTRY.pack(digest_of(row, arguments_of), *map(_checksum, forms)))
    path = digests_path + SPELLINGS_SUFFIX
    with writing(path), open(native.open_file(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC), "wb") as file:
        file.writelines(entries)


def is_respelled(digests_path: str, difference: Difference, rows: Callable[[], Iterable[Row | UnreadableRow]]) -> bool:
    """Whether the new file lacks some of the first rows that never failed, and has each in another spelling."""
    known = _read_spellings(digests_path)
    missing = [known[digest] for digest in difference.first_missing if digest in known]
    if not missing:
        return False
    wanted = {checksum for checksums in missing for checksum in checksums}
    found: set[int] = set()
    for position, row in enumerate(rows()):
        # The rest of a long file is read only if it may be a sorted copy.
        if position > difference.FIRST_ROWS and not found:
            return False
        if type(row) is Row and difference.origin(position) is None:
            found |= wanted.intersection(map(_checksum, _readings(row)))
    return all(found.intersection(checksums) for checksums in missing)


def _read_spellings(digests_path: str) -> dict[bytes, list[int]]:
    """Return the checksums by digest. An import by 0.22.0 has none."""
    with suppress(OSError, struct.error), open(digests_path + SPELLINGS_SUFFIX, "rb") as file:
        return {digest: checksums for digest, *checksums in _ENTRY.iter_unpack(file.read())}
    return {}


def _readings(row: Row) -> tuple[list[object], list[object]]:
    """Return the cells without their spelling, if commas separate thousands, and if points do."""
    cells: Any = row.value
    if isinstance(cells, dict):
        cells = cells.values()
    elif not isinstance(cells, list):
        cells = [cells]
    by_commas, by_points = ([ungrouped(str(cell), mark) for cell in cells] for mark in ",.")
    values = {text: without_spelling(text) for text in {*by_commas, *by_points}}
    return [values[text] for text in by_commas], [values[text] for text in by_points]


def _checksum(cells: list[object]) -> int:
    return crc32(ascii(cells).encode())
