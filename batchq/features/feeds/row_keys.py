"""Reads the key of a feed's row, even if the row is rejected."""

from contextlib import suppress
from typing import Any

from batchq.core.util.json import orjson
from batchq.features.feeds.handlers import Key, text_of
from batchq.features.imports.convert.conversion import Invalid
from batchq.features.imports.corrections.values import CellReader
from batchq.features.imports.open.opener import Input
from batchq.features.imports.open.rounded import RoundedKeys, is_rounded
from batchq.features.imports.readers.grid import EMPTY, REPEATED_HEADER
from batchq.features.imports.readers.rows import Row, UnreadableRow
from batchq.features.imports.readers.totals import IS_LABELLED_TOTAL, IS_TOTAL
from batchq.features.imports.reports.tracker import cells_of

#: A row that is rejected for one of these reasons is expected to have an empty key.
_NOT_RECORDS = (EMPTY, REPEATED_HEADER, IS_TOTAL, IS_LABELLED_TOTAL)


class RowKeys:
    def __init__(self, input_: Input, key: Key, reader: CellReader) -> None:
        self._input = input_
        self._key = key
        self._reader = reader
        #: The first rejected row that may hold any record, and the keys that a spreadsheet has rounded.
        self.unidentified: UnreadableRow | None = None
        self.rounded = RoundedKeys()

    def note_unidentified(self, row: UnreadableRow) -> None:
        self.unidentified = self.unidentified or row

    def rejected_key(self, row: UnreadableRow) -> tuple[str | None, bytes | None]:
        """Return the key as text and as JSON. If it cannot be read, note that the row may be any record."""
        entry = self._read_key(row)
        # A stray quote can join the lines of several records.
        has_joined_lines = row.last > row.line and bool(self._input.opened.names)
        if (entry is None or has_joined_lines) and row.reason not in (EMPTY, REPEATED_HEADER):
            self.note_unidentified(row)
        if entry is None:
            return None, None
        if entry[0] is None and row.reason not in _NOT_RECORDS:
            self.note_unidentified(row)
        cells = orjson.loads(entry[1])
        if any(map(is_rounded, cells)):
            self.rounded.add(cells)
            return None, None
        return entry

    def _read_key(self, row: Row | UnreadableRow) -> tuple[str | None, bytes] | None:
        with suppress(ValueError, TypeError):
            if isinstance(row, Row):
                return self.identify(row.value)
            cells = cells_of(row, self._input.source, self._input.opened.facts)
            return self.identify(self._reader.read_partly(cells, Invalid()))
        return None

    def key_of(self, row: Row | UnreadableRow) -> str | None:
        entry = self._read_key(row)
        return None if entry is None else entry[0]

    def identify(self, value: Any) -> tuple[str | None, bytes]:
        """Return the key of a row's values, as text and as JSON. Raises ValueError or TypeError."""
        cells = self._key.cells(self._input.column_map(value))
        return text_of(cells), orjson.dumps(cells)
