"""Reads a table of failed rows back, as edits of the rows that the store has."""

import pickle
import re
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from itertools import chain
from typing import TYPE_CHECKING, Any

from batchq.core.storage.store import Store
from batchq.features.imports.corrections.correction import Correction, Entry
from batchq.features.imports.corrections.edits import Comparison
from batchq.features.imports.corrections.report_file import Lines, report_lines
from batchq.features.imports.corrections.values import CellReader, unchanged_keys
from batchq.features.imports.readers.column_types import ColumnTypes
from batchq.features.imports.readers.kinds import Kind
from batchq.features.imports.readers.opened import Opened
from batchq.features.imports.readers.options import ReaderOptions
from batchq.features.imports.readers.rows import HAS_LATER_ROW, InputRefused, Row, UnreadableRow, listed, shorten
from batchq.features.imports.readers.source import InputSource
from batchq.features.imports.readers.totals import IS_LABELLED_TOTAL, IS_TOTAL
from batchq.features.imports.reports.queries import find_import
from batchq.features.imports.reports.tables import FAILED_COLUMNS, FailedRow, job_values
from batchq.features.imports.send.ids import ID_ADVICE
from batchq.features.imports.stored.owner import Owner
from batchq.job import ID
from batchq.system.sqlite import connect_untraced

if TYPE_CHECKING:
    import sqlite3

_CONVERTED_CELLS = (
    "dead rows run with converted values in these columns, which are read as text now: {}. For example, 02134 has "
    "become 2134. Compare them with the original file, and import the rows that differ from a separate file."
)
_UNKNOWN_IMPORT = (
    "The table belongs to an import that has expired, has another owner or is in another store. To "
    f"import its rows as new ones, delete the columns {listed(FAILED_COLUMNS)}."
)


class _Columns:
    """Finds the columns of an import in a table's header, by name. Raises InputRefused."""

    def __init__(self, header: list[str], expected: list[str]) -> None:
        self._header = header
        self.key = header.index(FAILED_COLUMNS[-1])
        reserved = {header.index(name) for name in FAILED_COLUMNS if name in header}
        others = set(range(len(header))) - reserved
        self._places = [self._place_of(name, others, expected) for name in expected]
        self._added = others.difference(self._places)

    def _place_of(self, name: str, candidates: set[int], expected: list[str]) -> int:
        header = self._header
        places = [place for place in candidates if header[place] == name]
        if not places:
            # A spreadsheet also reformats a name that looks like a number or a date.
            unexpected = [place for place in candidates if header[place] not in expected]
            places = [place for place in unexpected if Comparison.is_untouched(name, header[place])]
        if len(places) != 1:
            raise InputRefused(
                f"The table must have one column named {shorten(name)!r}, but has {len(places)}. Restore its header."
            )
        return places[0]

    def cells(self, cells: list[str], row: FailedRow) -> list[str]:
        """Return a line's cells in the import's order, and then those that the row has too many."""
        old_surplus = row.shown[len(self._places) :]
        surplus = [place for place, cell in enumerate(cells) if self._is_surplus(place, cell, old_surplus)]
        places = self._places + surplus
        while places and places[-1] >= len(cells):
            places.pop()
        return [cells[place] if place < len(cells) else "" for place in places]

    def _is_surplus(self, place: int, cell: str, old_surplus: list[str]) -> bool:
        """Whether a cell is one that the row has too many, and neither a column's value nor a user's note."""
        if place >= len(self._header):
            return True
        if place not in self._added:
            return False
        if not self._header[place]:
            return True
        # A note's heading may have been typed above a surplus cell, which must not get lost.
        return cell != "" and any(Comparison.is_untouched(old, cell) for old in old_surplus)


def _import_id_and_key(cells: list[str], place: int) -> tuple[str, str]:
    """Split the cell that identifies a row. Both parts are empty if the line is too short to have it."""
    cell = str(cells[place]) if place < len(cells) else ""
    import_id, _, key = cell.partition(" ")
    return import_id, key


def _foreign_row(line: int, expected: str) -> InputRefused:
    return InputRefused(
        f"Line {line} is not a row of {expected}. Do not change the column {FAILED_COLUMNS[-1]}, and import new rows "
        "from a separate file."
    )


def _may_correct(caller: Owner, correction: Correction) -> bool:
    owner = correction.found.record.owner
    if owner.group is None and caller.is_given:
        # Only the jobs show the group of an earlier release's import.
        groups = (row.job.group for row in correction.failed.rejected_and_dead() if row.job is not None)
        owner = owner._replace(group=next(groups, caller.group))
    return caller.can_see(owner)


class EditedReport:
    """A table of failed rows, and the correction of the import that it belongs to."""

    def __init__(self, correction: Correction, db: sqlite3.Connection) -> None:
        self.correction = correction
        self._db = db
        self._comparison = Comparison(correction.found.record)
        #: The entries of the rows that `read` has yielded and `entries` has not.
        self._unpaired: deque[Entry] = deque()

    @classmethod
    def open(
        cls,
        source: InputSource,
        store: Callable[[], Store],
        owner: Owner,
        exclude_rows: Sequence[str],
        encoding: str | None,
    ) -> EditedReport | None:
        """Load a table of failed rows, or return None if the source is any other input. Raises InputRefused."""
        if (lines := report_lines(source, encoding)) is None:
            return None
        header = next(lines).cells
        key_place = header.index(FAILED_COLUMNS[-1])
        rows = (line for line in lines if any(line.cells))
        if (first := next(rows, None)) is None:
            raise InputRefused("The table has no failed rows.")
        import_id, _ = _import_id_and_key(first.cells, key_place)
        if not (import_id.startswith("import-") and ID.fullmatch(import_id)):
            raise _foreign_row(first.number, "an import")
        found = find_import(store(), import_id)
        if found is None:
            raise InputRefused(_UNKNOWN_IMPORT)
        correction = Correction(store(), found, exclude_rows, is_report=True)
        if not _may_correct(owner, correction):
            raise InputRefused(_UNKNOWN_IMPORT)
        if found.state == "reading":
            raise InputRefused(f"The import {import_id} is still reading its file. Wait for it to finish.")
        report = cls(correction, source.resources.enter_context(closing(connect_untraced(""))))
        report._load(_Columns(header, found.record.columns), chain([first], rows))
        return report

    def _load(self, columns: _Columns, lines: Lines) -> None:
        """Check every row, and keep it with its stored form in a temporary file. Raises InputRefused."""
        correction, found = self.correction, self.correction.found
        self._db.execute("CREATE TABLE row(key PRIMARY KEY, original_line, number, line, data)")
        for line, cells, is_from_editor in lines:
            import_id, key = _import_id_and_key(cells, columns.key)
            if re.fullmatch(r"#[0-9]{1,9}", key):
                number = int(key[1:])
                is_known = number < found.record.stored
            else:
                number = None
                is_known = bool(ID.fullmatch(key.removeprefix("#")))
            if import_id != found.id or not is_known:
                raise _foreign_row(line, f"the import {found.id}")
            if (row := correction.failed.get(key)) is None:
                correction.counts.earlier += 1
                continue
            saved = columns.cells(cells, row)
            self._comparison.observe(row, saved)
            try:
                values = key, row.line, number, line, pickle.dumps((row, saved, is_from_editor))
                self._db.execute("INSERT INTO row VALUES(?,?,?,?,?)", values)
            except self._db.IntegrityError:
                raise InputRefused(
                    f"Line {line} repeats the {FAILED_COLUMNS[-1]} of an earlier line. Import new rows from a "
                    "separate file."
                ) from None

    def read(self, given: ReaderOptions, chosen: ColumnTypes) -> Opened:
        """Return the rows in the order of the original file. The options that describe its layout do not apply."""
        record, comparison = self.correction.found.record, self._comparison
        types = chosen.by_column
        if record.kind != "json" and record.parameters:
            # The columns that are left out are empty in the rows of dead jobs.
            types = {column: kind for column, kind in types.items() if column in record.parameters}
        reader = CellReader(record, replace(chosen, by_column=types), given)
        reader.detect_decimal_mark(self._stored_and_corrected(types))
        comparison.types, comparison.styles = types, reader.styles
        names = [] if record.kind == "json" else record.columns
        return Opened(self._rows(reader, given.warn), [], {}, names, record.positional, types=chosen)

    @property
    def styles(self) -> dict[str, str | None]:
        """The decimal mark or date order with which `read` reads each column."""
        return self._comparison.styles

    def entries(self, rows: Iterator[Row | UnreadableRow]) -> Iterator[tuple[Entry, Row | UnreadableRow]]:
        """Pair the rows from `read` with their entries, and leave out the excluded ones that were not edited."""
        for row in rows:
            entry = self._unpaired.popleft()
            if entry.cells == entry.row.shown and self.correction.is_excluded(entry.row):
                self.correction.counts.excluded += 1
            else:
                yield entry, row

    def _stored_and_corrected(self, types: dict[str, str]) -> Iterator[tuple[list[str], list[str]]]:
        # This is a copy, because a comparison counts the cells that it restores.
        comparison = replace(self._comparison, types=types)
        for (data,) in self._db.execute("SELECT data FROM row"):
            row, saved, is_from_editor = pickle.loads(data)
            yield row.cells, comparison.merge(row, saved, is_from_editor=is_from_editor).cells

    def _rows(self, reader: CellReader, warn: Callable[[str], None]) -> Iterator[Row | UnreadableRow]:
        comparison = self._comparison
        if settled := self.correction.counts.earlier:
            warn(f"{settled} rows no longer fail, so edits to them are ignored. To change them, import a new file.")
        now_text = self._columns_now_text()
        for line, data in self._db.execute("SELECT line, data FROM row ORDER BY original_line, number, line"):
            row, saved, is_from_editor = pickle.loads(data)
            cells, problem = comparison.merge(row, saved, is_from_editor=is_from_editor)
            is_duplicate = row.is_skipped and not row.reason.endswith(ID_ADVICE)
            if is_duplicate and cells == row.cells:
                self.correction.counts.duplicates += 1
                continue
            self._unpaired.append(Entry(line, row, cells))
            raw = ("".join(cells).encode(),)
            unchanged = self._unchanged_arguments(row, cells)
            now_text = _warn_of_converted(now_text, unchanged, warn)
            if row.reason in (IS_TOTAL, IS_LABELLED_TOTAL) and cells == row.cells:
                problem = row.reason
            if row.shown_reason.startswith(HAS_LATER_ROW) and cells == row.shown:
                problem = row.shown_reason
            if problem:
                yield UnreadableRow(line, problem, raw)
                continue
            try:
                value = reader.read(cells, self._with_same_type(unchanged))
            except ValueError as error:
                yield UnreadableRow(line, str(error), raw)
            else:
                yield Row(line, value, raw)
        if comparison.restored:
            warn(
                f"{comparison.restored} cells keep their original value, because a spreadsheet seems to have "
                f"reformatted them, such as {comparison.example}. The xlsx table avoids this."
            )

    def _columns_now_text(self) -> list[str]:
        """Return the columns that the import converted, and whose text the handler now gets."""
        before, now = self.correction.found.record.types, self._comparison.types
        converted = [name for name, kind in before.items() if not Kind.parse(kind).is_text]
        return [name for name in converted if Kind.parse(now.get(name, "str")).is_text]

    def _with_same_type(self, values: dict[str, Any]) -> dict[str, Any]:
        before, now = self.correction.found.record.types, self._comparison.types
        return {name: value for name, value in values.items() if now.get(name) == before.get(name)}

    def _unchanged_arguments(self, row: FailedRow, cells: list[str]) -> dict[str, Any]:
        """Return the arguments of a dead job whose cells are unchanged, by column."""
        record = self.correction.found.record
        if row.job is None or not record.job:
            return {}
        if record.kind == "json":
            unchanged = unchanged_keys(row.cells[0], " ".join(cells))
        else:
            unchanged = [name for name, old, new in zip(record.columns, row.cells, cells, strict=False) if old == new]
        values = job_values(record, row.job)
        return {name: values[name] for name in unchanged if name in values}


def _warn_of_converted(columns: list[str], unchanged: Mapping[str, object], warn: Callable[[str], None]) -> list[str]:
    """Warn about the columns that have a value in `unchanged`. Return the others, so that each is named only once."""
    converted = [name for name in columns if unchanged.get(name) is not None]
    if not converted:
        return columns
    warn(_CONVERTED_CELLS.format(listed(converted)))
    return [name for name in columns if name not in converted]
