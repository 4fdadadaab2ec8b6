"""Reads the metadata of a Parquet file that arro3 does not expose: the column types and the sizes of the pages.

The metadata is in Thrift's compact protocol. The field numbers are those of parquet.thrift in the format's
specification.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from itertools import islice
from typing import Any, BinaryIO, NamedTuple

MAX_FOOTER = 64 << 20

_INT96, _BYTE_ARRAY, _FIXED_LEN_BYTE_ARRAY = 3, 6, 7
#: The annotations of bytes that the library decodes itself: text, enum, decimal and JSON.
_DECODED = (0, 4, 5, 19)
_UUID = 14
_DELTA_BYTE_ARRAY = 7
#: Two fields that override a column's type with FIXED_LEN_BYTE_ARRAY of length 12, which is stored like INT96.
_AS_TWELVE_BYTES = b"\x05\x02\x0e\x05\x04\x18"
#: The start of a field that overrides the file's total of rows.
_TOTAL_ROWS = b"\x06\x06"
#: A row is assumed to take at least this share of the size that the largest values of all its columns would have.
_WORST_CASE_SHARE = 8
#: The key under which a parsed structure has the position of its last byte.
_END = 0


class Footer(NamedTuple):
    #: For each column, which of "int96", "uuid" and "binary" it holds at any depth.
    kinds: list[set[str]]
    #: An estimate of the size of one row, in bytes.
    row_size: int
    #: The number of rows in the row groups.
    rows: int
    #: The largest pages of all columns together, in bytes. The library holds one page of each.
    pages_size: int
    #: Where the footer starts.
    offset: int
    #: The rest of the file, changed so that the library returns INT96 timestamps as bytes, because it would overflow
    #: them, and so that the total is that of the row groups.
    patched: bytes


class _Page(NamedTuple):
    #: Uncompressed, in bytes.
    size: int
    #: What it adds to one row: at most, and on average.
    largest: int
    typical: int


def read_footer(file: BinaryIO) -> Footer:
    """Read the metadata at the end of a Parquet file.

    Raises ValueError, LookupError, TypeError or RecursionError if the file is damaged.
    """
    end = file.seek(-8, os.SEEK_END)
    size = int.from_bytes(file.read(4), "little")
    if file.read(4) != b"PAR1" or size > min(end, MAX_FOOTER):
        raise ValueError(f"the footer is missing or exceeds {MAX_FOOTER >> 20} MiB")
    offset = file.seek(end - size)
    data = bytearray(file.read(size))
    file.seek(offset)
    metadata = _struct(file)
    kinds, timestamps = _read_schema(metadata)
    rows = _count_rows(metadata[4])
    # Fields are inserted from the end, so that the earlier positions stay valid.
    if metadata.get(3) != rows:
        # The library reads no more rows at once than this total, so with 0 it would read none.
        data[metadata[_END] - offset : metadata[_END] - offset] = _TOTAL_ROWS + _encoded(rows)
    for element in reversed(timestamps):
        data[element[_END] - offset : element[_END] - offset] = _AS_TWELVE_BYTES
    row_size, pages_size = _estimate_sizes(file, metadata[4])
    rest = bytes(data) + len(data).to_bytes(4, "little") + b"PAR1"
    return Footer(kinds, row_size, rows, pages_size, offset, rest)


def _read_schema(metadata: dict[int, Any]) -> tuple[list[set[str]], list[dict[int, Any]]]:
    """Return `Footer.kinds`, and the schema elements of the INT96 timestamps that must be read as bytes."""
    # With a stored Arrow schema, the library reads INT96 in the unit that was written.
    has_schema = any(pair[1] == b"ARROW:schema" for pair in metadata.get(5, ()))
    elements = iter(metadata[2][1:])
    columns = [list(_leaves(element, elements)) for element in elements]
    kinds = [set(map(_kind, leaves)) - {"int96" if has_schema else ""} for leaves in columns]
    timestamps = []
    for leaves, kind in zip(columns, kinds, strict=True):
        if is_decodable(kind) and not has_schema:
            timestamps += [one for one in leaves if one.get(1) == _INT96]
    return kinds, timestamps


def _count_rows(groups: list[dict[int, Any]]) -> int:
    rows: int = sum(group[3] for group in groups)
    for group in groups:
        for chunk in group[1]:
            group_rows = group[3]
            # The chunk's field is its number of values.
            if group_rows <= 0 < chunk[3][5] or group_rows < 0:
                raise ValueError("a row group has values but no rows")
    return rows


def _estimate_sizes(file: BinaryIO, groups: list[dict[int, Any]]) -> tuple[int, int]:
    """Return `Footer.row_size` and `Footer.pages_size`."""
    row_size = pages_size = 0
    for group in groups:
        sizes = [list(_page_sizes(file, chunk[3], group[3])) or [_Page(0, 0, 0)] for chunk in group[1]]
        pages_size = max(pages_size, sum(max(page.size for page in pages) for pages in sizes))
        largest = [max(page.largest for page in pages) for pages in sizes]
        typical = sum(max(page.typical for page in pages) for pages in sizes)
        row_size = max(row_size, *largest, typical, sum(largest) // _WORST_CASE_SHARE)
    return row_size, pages_size


def is_decodable(kinds: set[str]) -> bool:
    """Whether all bytes in a column are INT96 timestamps or UUIDs, which differ in length."""
    return "binary" not in kinds and not kinds.isdisjoint(("int96", "uuid"))


def _leaves(element: dict[int, Any], rest: Iterator[dict[int, Any]]) -> Iterator[dict[int, Any]]:
    """Yield the stored columns of a schema element. The schema lists each group before its children."""
    if not element.get(5):
        yield element
    for child in islice(rest, element.get(5, 0)):
        yield from _leaves(child, rest)


def _kind(element: dict[int, Any]) -> str:
    if _UUID in element.get(10, ()):
        return "uuid"
    if element.get(1) in (_BYTE_ARRAY, _FIXED_LEN_BYTE_ARRAY) and element.get(6) not in _DECODED:
        return "binary"
    return "int96" if element.get(1) == _INT96 else ""


def _page_sizes(file: BinaryIO, chunk: dict[int, Any], rows: int) -> Iterator[_Page]:
    position = min(chunk.get(11) or chunk[9], chunk[9] or chunk.get(11, 0))
    end, values_per_row = position + chunk[7], chunk[5] / max(rows, 1)
    if not 0 <= position <= end:
        # The library would abort the process.
        raise ValueError("invalid position of a column")
    while rows and position < end:
        file.seek(position)
        try:
            page = _struct(file)
            position, size = file.tell() + max(page[3], 0), page[2]
        except (ValueError, LookupError, TypeError):
            # The library reports the damage when it gets there. The rows before it are good.
            return
        header = page.get(5) or page.get(8)
        if not isinstance(header, dict) or header.get(2 if 5 in page else 4) == _DELTA_BYTE_ARRAY:
            # In a dictionary, or with shared prefixes, every row can repeat one value that fills the page.
            largest = size if chunk[1] == _BYTE_ARRAY else 0
            entries = page[7].get(1, 1) if isinstance(page.get(7), dict) else 1
            yield _Page(size, largest, int(max(1, values_per_row) * largest / max(entries, 1)))
        else:
            average = int(values_per_row * max(32, size / max(header.get(1, 1), 1)))
            yield _Page(size, average, average)


def _encoded(number: int) -> bytes:
    """Encode an integer that is not negative."""
    number, encoded = 2 * number, bytearray()
    while number >= 0x80:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes([*encoded, number])


def _varint(file: BinaryIO) -> int:
    number = 0
    for shift in range(0, 70, 7):
        byte = file.read(1)[0]
        number |= (byte & 0x7F) << shift
        if byte < 0x80:
            return number
    raise ValueError("invalid number in the metadata")


def _struct(file: BinaryIO) -> dict[int, Any]:
    fields: dict[int, Any] = {}
    number = 0
    while header := file.read(1)[0]:
        delta, kind = divmod(header, 16)
        number = number + delta if delta else _value(file, 4)
        # A boolean field has its value in its header.
        fields[number] = kind == 1 if kind in (1, 2) else _value(file, kind)
    return fields | {_END: file.tell() - 1}


def _value(file: BinaryIO, kind: int) -> Any:
    match kind:
        case 1 | 2 | 3:
            return file.read(1)[0]
        case 4 | 5 | 6:
            number = _varint(file)
            return (number >> 1) ^ -(number & 1)
        case 7 | 8:
            # A double or a string. Only short names are needed.
            size = 8 if kind == 7 else _varint(file)
            start = file.read(min(size, 16))
            file.seek(size - len(start), os.SEEK_CUR)
            return start
        case 9 | 10:
            count, kind = divmod(file.read(1)[0], 16)
            return [_value(file, kind) for _ in range(min(_varint(file), 1 << 20) if count == 15 else count)]
        case 12:
            return _struct(file)
    raise ValueError("invalid type in the metadata")
