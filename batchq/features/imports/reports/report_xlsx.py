"""Writes a table as a workbook. Every cell is text, so a spreadsheet neither evaluates nor reformats it."""

import re
import tempfile
from collections.abc import Callable, Collection, Iterable, Iterator
from copy import copy
from itertools import zip_longest

from openpyxl import Workbook
from openpyxl.cell import Cell, WriteOnlyCell
from openpyxl.styles import Font, PatternFill
from openpyxl.utils import get_column_letter

from batchq.core.util.files import naming_errors
from batchq.errors import ConfigError
from batchq.features.imports.corrections.spreadsheet import MAX_CELL

MAX_ROWS, MAX_COLUMNS = 1_048_576, 16_384
_TEXT_FORMAT = "@"
_FAULT_COLOR = "FFFFC7CE"
_WIDTHS = {"batchq_line": 12, "batchq_reason": 60, "batchq_row": 12}
#: Characters that XML cannot hold, and an underscore that would start the escape for one.
_NEEDS_ESCAPE = re.compile(r"[\x00-\x08\x0b-\x1f]|_(?=x[0-9A-Fa-f]{4}_)")


def workbook(
    header: list[str], rows: Iterable[list[str]], faults: Callable[[list[str]], Collection[int]]
) -> Iterator[bytes]:
    """Yield the file in blocks. `faults` returns the positions to highlight in a row. Raises ConfigError."""
    book = Workbook(write_only=True)
    sheet = book.create_sheet("rows")
    sheet.freeze_panes = "A2"
    for number, name in enumerate(header[:MAX_COLUMNS], 1):
        column = sheet.column_dimensions[get_column_letter(number)]
        column.width, column.number_format = _WIDTHS.get(name, 22), _TEXT_FORMAT
    plain, title, fault = (WriteOnlyCell(sheet) for _ in range(3))
    plain.number_format = title.number_format = fault.number_format = _TEXT_FORMAT
    title.font, fault.fill = Font(bold=True), PatternFill("solid", fgColor=_FAULT_COLOR)

    def cell(text: str, style: Cell) -> Cell:
        new = copy(style)
        new._style = style._style
        if text:
            # Assigning `value` would cut the escaped text again, and store "=1+1" as a formula and "#N/A" as an error.
            new._value, new.data_type = _escaped(text[:MAX_CELL]), "s"
        return new

    with naming_errors(tempfile.gettempdir()), tempfile.TemporaryFile() as file:
        try:
            sheet.append([cell(name, title) for name in header[:MAX_COLUMNS]])
            for number, row in enumerate(rows, 2):
                if number > MAX_ROWS or max(len(row), len(header)) > MAX_COLUMNS:
                    raise ConfigError(f"A workbook holds {MAX_ROWS:,} rows of {MAX_COLUMNS:,} cells. Use a CSV file.")
                places = faults(row)
                texts = (text for text, _ in zip_longest(row, header, fillvalue=""))
                sheet.append([cell(text, fault if place in places else plain) for place, text in enumerate(texts)])
        finally:
            # Only saving removes the library's temporary file, which holds the rows.
            book.save(file)
        file.seek(0)
        while block := file.read(256 << 10):
            yield block


def _escaped(text: str) -> str:
    text = text.replace("\ufffe", "").replace("\uffff", "")
    return _NEEDS_ESCAPE.sub(lambda found: f"_x{ord(found[0]):04X}_", text)
