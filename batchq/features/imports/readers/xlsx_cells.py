"""Turns the XML of a worksheet's rows into the text of their cells."""

import re
from collections.abc import Iterator
from xml.etree.ElementTree import Element

from openpyxl.utils.cell import column_index_from_string
from openpyxl.utils.datetime import from_ISO8601

from batchq.features.imports.readers.cell_text import formatted_text, time_text, unescaped
from batchq.features.imports.readers.rows import InvalidCell, StoredText, Unreadable
from batchq.features.imports.readers.workbook import MAX_XML, Workbook, string_of, tags_beside

#: A rounding error in the result of a formula, which some programs store as text.
_NOISE = re.compile(r"-?(?=[\d.]{17})\d+\.\d*(0{6}|9{6})\d{1,2}")


class SheetReader:
    """Its code runs for every cell, and takes about a third of the time of a workbook's import."""

    def __init__(self, workbook: Workbook, *, as_shown: bool) -> None:
        self._workbook = workbook
        self._strings = workbook.strings
        self._as_shown = as_shown
        self._default_format = workbook.format_of(0)

    def rows(self, sheet: str) -> Iterator[tuple[int, list[str]]]:
        """Yield the number and the cells of each row."""
        line = 0
        for row in self._workbook.elements(self._workbook.sheets[sheet], "row"):
            line = int(float(row.get("r", line + 1)))
            cells: list[str] = []
            size = column = 0
            for node in row:
                name = node.get("r")
                column = column_index_from_string(name.rstrip("0123456789")) if name else column + 1
                text = self._text(node)
                if not text:
                    continue
                size += len(text)
                if size > MAX_XML:
                    raise Unreadable(f"row {line} exceeds the limit of {MAX_XML >> 20} MiB")
                if column == len(cells) + 1:
                    cells.append(text)
                else:
                    cells += [""] * (column - len(cells))
                    cells[column - 1] = text
            yield line, cells

    def _text(self, node: Element) -> str:
        tags = tags_beside(node.tag)
        kind = node.get("t", "n")
        if kind == "inlineStr" and (inline := node.find(tags.inline)) is not None:
            return string_of(inline)
        value = node.findtext(tags.value)
        if not value or (value == "0" and node.find(tags.formula) is not None and self._workbook.has_placeholders):
            formula = node.findtext(tags.formula)
            return "" if formula is None or kind == "str" else InvalidCell(f"={formula}")
        if kind == "s":
            return self._strings[value]
        if kind == "n":
            return self._number_text(node.get("s"), value)
        if kind == "d":
            code = self._workbook.format_of(int(node.get("s") or 0))
            return time_text(from_ISO8601(value), code)
        if kind == "b":
            return "true" if int(value) else "false"
        if not self._as_shown:
            return unescaped(value)
        if kind == "e":
            return InvalidCell(value)
        if _NOISE.fullmatch(value) and node.find(tags.formula) is not None:
            return self._number_text(node.get("s"), value)
        return unescaped(value)

    def _number_text(self, style: str | None, value: str) -> str:
        """Return the text of a number or a date, which depends on the cell's number format."""
        code = self._workbook.format_of(int(style)) if style else self._default_format
        is_whole = value.isdigit() or ("." not in value and value.strip().lstrip("+-").isdigit())
        number = int(value) if is_whole else float(value)
        return formatted_text(number, code, self._workbook.epoch, as_shown=self._as_shown)


class MarkingSheetReader(SheetReader):
    """Gives the cells of text as `StoredText`."""

    def _text(self, node: Element) -> str:
        text = super()._text(node)
        return StoredText(text) if node.get("t") in ("s", "inlineStr") else text
