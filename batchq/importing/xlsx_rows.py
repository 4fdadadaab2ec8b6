"""Reads one worksheet of an xlsx workbook. Cells become text, as in a CSV file.

openpyxl parses the workbook, the styles and each row. Its read-only mode keeps all shared strings and an element for
each row in memory, so this module streams the XML itself and keeps the strings in temporary files.
"""

from __future__ import annotations

import csv
import io
import os
import re
import struct
import tempfile
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime, time, timedelta
from itertools import chain, dropwhile
from typing import Any
from xml.etree.ElementTree import Element, XMLPullParser

from openpyxl.reader.excel import ExcelReader
from openpyxl.styles.numbers import BUILTIN_FORMATS, BUILTIN_FORMATS_MAX_SIZE, is_datetime
from openpyxl.styles.stylesheet import apply_stylesheet
from openpyxl.worksheet._reader import FORMULA_TAG, WorkSheetParser
from openpyxl.xml.constants import SHARED_STRINGS, SHEET_MAIN_NS

from batchq.importing.archive import member_blocks
from batchq.importing.header import Record, extent, first_records, header_line
from batchq.importing.options import Wanted
from batchq.importing.rows import Bad, Opened, Refused, Row, Unreadable, listed, shorten
from batchq.importing.source import SAMPLE, Source
from batchq.importing.table import Table
from batchq.importing.values import StoredNumber

#: The maximum size of a row, a string, or a part that is parsed whole, such as the styles.
MAX_XML = 8 << 20
MAX_NESTING = 50

_NS = f"{{{SHEET_MAIN_NS}}}"
#: How Excel writes control characters, and an underscore that would otherwise start such an escape.
_ESCAPE = re.compile(r"_x(00[01][0-9A-Fa-f]|005[Ff])_")


class _Uncalculated(str):
    """A formula whose result is not stored in the file."""


def open_xlsx(source: Source, wanted: Wanted) -> Opened:
    """Choose the sheet and its header. Raises Refused."""
    try:
        with _parsing():
            workbook = _Workbook(source)
        visible = [name for name in workbook.visible if next(workbook.records(name), None)]
        name = wanted.sheet
        if name is None and len(visible) > 1:
            raise Refused(f"The workbook has several sheets: {listed(visible)}. Choose one with --sheet.")
        if name is None:
            name = [*visible, *workbook.visible, ""][0]
        if name not in workbook.sheets:
            raise Refused(f"--sheet: there is no sheet {shorten(name)!r}. The sheets are {listed(workbook.sheets)}.")
        skip = wanted.skip_lines or 0
        records = dropwhile(lambda record: record.line <= skip, workbook.records(name))
        sample = list(_sample(records))
    except Unreadable as error:
        raise Refused(f"{error}. Save it again as xlsx or CSV.") from error
    width = max((len(record.cells) for record in sample), default=0)
    first = sample[0].line if sample else 1
    if wanted.finds_header and sample:
        first = header_line([record._replace(cells=_padded(record.cells, width)) for record in first_records(sample)])
        sample = [record for record in sample if record.line >= first]
    header = [str(cell) for cell in sample.pop(0).cells] if wanted.has_header and sample else []
    width = len(wanted.columns or header) or width
    table = Table(header and _padded(header, width), [_padded(record.cells, width) for record in sample], wanted)
    return Opened(
        _rows(chain(sample, records), table),
        [f"sheet {name}", *([f"starting at row {first}"] if first > 1 else []), *table.notes],
        table.facts | {"sheet": name, "skip_lines": first - 1},
        table.names,
        table.positional,
        section="" if visible == [name] else name,
    )


def _sample(records: Iterator[Record]) -> Iterator[Record]:
    size = widest = 0
    for count, record in enumerate(records, 1):
        yield record
        size, widest = size + sum(map(len, record.cells)), max(widest, len(record.cells))
        if size + count * widest >= SAMPLE:
            return


def _padded(cells: list[str], width: int) -> list[str]:
    return cells + [""] * (width - len(cells))


def _rows(records: Iterator[Record], table: Table) -> Iterator[Row | Bad]:
    text = io.StringIO()
    writer = csv.writer(text)
    for line, _, filled in records:
        cells = _padded(filled, table.width)
        text.truncate(text.seek(0))
        writer.writerow(cells)
        raw = (text.getvalue().encode(),)
        if _Uncalculated in map(type, cells):
            yield Bad(line, "a formula has no stored result", raw)
        elif row := table.row(line, cells, raw):
            yield row


@contextmanager
def _parsing() -> Iterator[None]:
    """openpyxl raises many kinds of error for a damaged file, and warns about features that it ignores."""
    warnings.filterwarnings("ignore", module="openpyxl")
    try:
        yield
    except (Refused, Unreadable):
        raise
    except Exception as error:
        raise Unreadable(f"cannot read the workbook ({shorten(str(error), 120)})") from error


class _Workbook:
    def __init__(self, source: Source) -> None:
        assert source.archive is not None
        self._source, self._archive = source, source.archive
        reader = ExcelReader(source.file, read_only=True, data_only=True, keep_links=False)
        reader.archive.read = self._read_part
        reader.read_manifest()
        reader.read_workbook()
        apply_stylesheet(reader.archive, reader.wb)
        self._book = reader.wb
        found = [(sheet, link) for sheet, link in reader.parser.find_sheets() if link.Type.endswith("/worksheet")]
        #: The path of each sheet in the archive.
        self.sheets: dict[str, str] = {sheet.name: link.target for sheet, link in found}
        self.visible: list[str] = [sheet.name for sheet, _ in found if sheet.state in ("visible", None)]
        if not found:
            raise Unreadable("the workbook has no worksheet, or is in the Strict Open XML format")
        formats = BUILTIN_FORMATS | dict(enumerate(self._book._number_formats, BUILTIN_FORMATS_MAX_SIZE))
        self._formats = {at: formats.get(style.numFmtId, "") for at, style in enumerate(self._book._cell_styles)}
        part = reader.package.find(SHARED_STRINGS)
        self._strings = _Strings(source, iter(()) if part is None else self._elements(part.PartName[1:], "si"))

    def _blocks(self, path: str) -> Iterator[bytes]:
        previous = b""
        for block in member_blocks(self._archive, path, 16 << 10):
            # Entities could expand beyond every limit. The zero bytes are those of UTF-16.
            if b"<!ENTITY" in (previous[-16:] + block).replace(b"\0", b""):
                raise Unreadable("the workbook defines XML entities")
            yield (previous := block)

    def _read_part(self, path: str) -> bytes:
        if self._archive.getinfo(path).file_size > MAX_XML:
            raise Unreadable(f"{shorten(path)} in the workbook exceeds the limit of {MAX_XML >> 20} MiB")
        return b"".join(self._blocks(path))

    def _elements(self, path: str, name: str) -> Iterator[Element]:
        """Yield the elements with that name, and discard everything that has been parsed."""
        parser: Any = XMLPullParser(("start", "end"))
        parents: list[Element] = []
        tag, current = _NS + name, None
        read = discarded = 0
        for block in chain(self._blocks(path), [b""]):
            read += len(block)
            if read - discarded > MAX_XML or len(parents) > MAX_NESTING:
                raise Unreadable(f"the workbook has an element over {MAX_XML >> 20} MiB or {MAX_NESTING} levels deep")
            if name == "row":
                self._source.advance(read, self._archive.getinfo(path).file_size)
            if block:
                parser.feed(block)
            else:
                parser.close()
            for event, element in parser.read_events():
                if current is not None and element is not current:
                    continue
                if event == "start":
                    parents.append(element)
                    current = element if element.tag == tag else None
                    continue
                if current is not None:
                    yield current
                parents.pop()
                if parents:
                    parents[-1].remove(element)
                current, discarded = None, read

    def records(self, sheet: str) -> Iterator[Record]:
        """Yield the non-empty rows, without their trailing empty cells."""
        parser = WorkSheetParser(
            None,
            self._strings,
            data_only=True,
            epoch=self._book.epoch,
            date_formats=self._book._date_formats,
            timedelta_formats=self._book._timedelta_formats,
        )
        with _parsing():
            for element in self._elements(self.sheets[sheet], "row"):
                line, parsed = parser.parse_row(element)
                parser.row_dimensions.clear()
                cells: list[str] = []
                size = 0
                for cell, node in zip(parsed, element, strict=True):
                    if cell["value"] is not None:
                        text = _text(cell["value"], self._formats.get(cell["style_id"], ""))
                    elif node.get("t") != "str" and (formula := node.findtext(FORMULA_TAG)) is not None:
                        text = _Uncalculated(f"={formula}")
                    else:
                        continue
                    if (size := size + len(text)) > MAX_XML:
                        raise Unreadable(f"row {line} exceeds the limit of {MAX_XML >> 20} MiB")
                    cells += [""] * (cell["column"] - len(cells))
                    cells[cell["column"] - 1] = text
                if width := extent(cells):
                    yield Record(line, line, cells[:width])


class _Strings:
    """The shared strings, copied to temporary files as far as the sheet has needed them."""

    _ENTRY = struct.Struct("QQ")

    def __init__(self, source: Source, elements: Iterator[Element]) -> None:
        self._elements = elements
        self._texts = source.resources.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
        self._index = source.resources.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
        self._count = self._size = 0

    def __getitem__(self, number: int) -> str:
        if number < self._count:
            self._texts.flush()
            self._index.flush()
            entry = os.pread(self._index.fileno(), self._ENTRY.size, number * self._ENTRY.size)
            return os.pread(self._texts.fileno(), *self._ENTRY.unpack(entry)).decode()
        for element in self._elements:
            # Formatted text is split into runs. Phonetic hints are left out.
            text = "".join(node.findtext(f"{_NS}t", "") for node in (element, *element.findall(f"{_NS}r")))
            size = self._texts.write(text.encode())
            self._index.write(self._ENTRY.pack(size, self._size))
            self._count, self._size = self._count + 1, self._size + size
            if number < self._count:
                return text
        raise IndexError(f"shared string {number} is missing")


def _text(value: Any, number_format: str) -> str:
    match value:
        case str():
            return _ESCAPE.sub(lambda found: chr(int(found[1], 16)), value) if "_x" in value else value
        case bool():
            return str(value).lower()
        case float() if not value.is_integer() or abs(value) >= 1e15:
            return StoredNumber(value)
        case int() | float():
            # Postal codes are often numbers with a format such as 00000.
            return str(int(value)).zfill(0 if number_format.strip("0") else len(number_format))
        case datetime() if value.time() == time() and is_datetime(number_format.lower()) == "date":
            return value.date().isoformat()
        case timedelta():
            return _text(value.total_seconds(), "")
        case _:
            return str(value.isoformat())
