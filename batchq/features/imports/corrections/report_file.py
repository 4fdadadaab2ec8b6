"""Reads the cells of a table of failed rows from a CSV file or a workbook."""

import codecs
import zipfile
import zlib
from collections.abc import Iterator
from contextlib import closing, suppress
from itertools import chain, starmap
from typing import NamedTuple

from batchq.features.imports.readers.compression import ZIP_MAGIC
from batchq.features.imports.readers.formats import open_rows
from batchq.features.imports.readers.options import ReaderOptions
from batchq.features.imports.readers.rows import InputRefused, StoredText, Unreadable, UnreadableRow
from batchq.features.imports.readers.source import InputSource, open_source
from batchq.features.imports.reports.tables import FAILED_COLUMNS
from batchq.features.imports.reports.tracker import describe
from batchq.host import native

_MARKER = FAILED_COLUMNS[0].encode()
#: The parts of a workbook that start with the text of its first cell.
_FIRST_TEXTS = ("xl/sharedStrings.xml", "xl/worksheets/sheet1.xml")


class ReportLine(NamedTuple):
    number: int
    #: A cell is a `StoredText` if no spreadsheet can have read it as a number or a date.
    cells: list[str]
    is_from_editor: bool = False


Lines = Iterator[ReportLine]


def is_report(path: str) -> bool:
    """Whether a regular file starts like a table of failed rows or results. Raises OSError."""
    with open(path, "rb") as file:
        start = file.read(64)
        if not start.startswith(ZIP_MAGIC):
            return _MARKER in start.replace(b"\0", b"")
        damaged = (zipfile.BadZipFile, zlib.error, EOFError, RuntimeError, ValueError)
        with suppress(*damaged), zipfile.ZipFile(file) as archive:
            for name in set(_FIRST_TEXTS).intersection(archive.namelist()):
                with archive.open(name) as part:
                    if _MARKER in part.read(1 << 20):
                        return True
    return False


def report_lines(source: InputSource, encoding: str | None) -> Lines | None:
    """Return the lines of a table of failed rows, from its header on, or None for any other input."""
    if source.size is None:
        return None
    start = native.read_at(source.file.fileno(), 64, 0)
    delimiter = _delimiter_of_report(start)
    is_workbook = delimiter is None and start.startswith(ZIP_MAGIC) and _is_workbook_report(source)
    if delimiter is None and not is_workbook:
        return None
    report = source.resources.enter_context(closing(open_source(source.path)))
    if delimiter is not None:
        lines = _csv_lines(report, delimiter, encoding, has_bom=start.startswith(codecs.BOM_UTF8))
    else:
        from batchq.features.imports.readers.xlsx_rows import sheet_cells

        lines = starmap(ReportLine, sheet_cells(report, FAILED_COLUMNS[0]))
    header = next(lines, ReportLine(0, []))
    has_key = FAILED_COLUMNS[-1] in header.cells and header.cells[0] == FAILED_COLUMNS[0]
    return _refuse_unreadable(chain([header], lines)) if has_key else None


def _delimiter_of_report(start: bytes) -> str | None:
    """Return the delimiter of a CSV file that starts like a table of failed rows, or None for any other file."""
    # Dropping the zero bytes makes UTF-16 look like ASCII.
    before, marker, after = start.replace(b"\0", b"").partition(_MARKER)
    # Four bytes leave room for a byte order mark and a quote.
    if not marker or len(before) > 4:
        return None
    delimiter = after.lstrip(b'"')[:1].decode("latin-1")
    return delimiter if delimiter in (",", ";", "\t") else None


def _is_workbook_report(source: InputSource) -> bool:
    from batchq.features.imports.readers.archive import open_archive

    # This applies the limits for archives, before `is_report` lists the files.
    with closing(open_source(source.path)) as copy, open_archive(copy.file, copy.size or 0):
        return is_report(source.path)


def _csv_lines(report: InputSource, delimiter: str, encoding: str | None, *, has_bom: bool) -> Lines:
    options = ReaderOptions(
        format="csv",
        encoding=encoding,
        delimiter=delimiter,
        quote='"',
        escape="none",
        header=False,
        skip_lines=0,
        positional=True,
        allow_rejects=True,
    )
    opened = open_rows(report, options)
    for row in opened.rows:
        cells: list[str] = describe(row, report, opened.facts)[1] if isinstance(row, UnreadableRow) else list(row.value)
        # An editor keeps the byte order mark and the quotes around the line number. A spreadsheet drops the quotes.
        is_from_editor = has_bom and bool(row.raw) and row.raw[0].startswith(b'"')
        if is_from_editor:
            cells = list(map(StoredText, cells))
        yield ReportLine(row.line, cells, is_from_editor)


def _refuse_unreadable(lines: Lines) -> Lines:
    try:
        yield from lines
    except Unreadable as error:
        raise InputRefused(f"{error}. Save the table again.") from error
