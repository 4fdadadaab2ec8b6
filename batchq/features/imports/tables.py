"""An import's failed rows and results as tables. `batchq.features.imports.correction` reads the first kind back."""

from __future__ import annotations

import codecs
import csv
import io
import re
import sqlite3
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing
from typing import Any, NamedTuple

from batchq.client.jobs import Listing
from batchq.client.scan import Scan
from batchq.core.json import orjson
from batchq.core.selection import Outline, Selection
from batchq.core.states import State
from batchq.core.store import Store
from batchq.core.text import abridge
from batchq.features.imports.queries import LINE_KEY, ImportRecord, ImportStats, rejected_rows
from batchq.job import Job

#: The first columns of a table of failed rows. `batchq_row` is the import's id, a space, and then a job's id or `#`
#: with the number of a rejected row.
FAILED_COLUMNS = ["batchq_line", "batchq_reason", "batchq_row"]

#: The start of a cell that a spreadsheet may evaluate, after any apostrophes that already protect it.
_FORMULA = re.compile(r"'*(?:[\t\r\n]|\s*[-=+@\uff1d\uff0b\uff0d\uff20])")
_NEGATIVE = re.compile(r"-[0-9][0-9.,]*")

_Keyed = tuple[int, str, list[str]]


class Table(NamedTuple):
    """A header, and rows in the order of the file. The rows can be read once."""

    header: list[str]
    rows: Iterator[list[str]]
    delimiter: str = ","

    def csv(self) -> Iterator[bytes]:
        """Yield a CSV file for spreadsheets: UTF-8 with a byte order mark, and no cell that is read as a formula."""
        yield codecs.BOM_UTF8 + csv_line(map(protect, self.header), self.delimiter)
        for row in self.rows:
            yield csv_line(map(protect, row), self.delimiter)


def csv_line(cells: Iterable[str], delimiter: str = ",") -> bytes:
    """Quote every cell, so that a spreadsheet that expects another delimiter does not split one."""
    text = io.StringIO()
    csv.writer(text, delimiter=delimiter, quoting=csv.QUOTE_ALL).writerow(cells)
    return text.getvalue().encode("utf-8", "backslashreplace")


def protect(cell: str) -> str:
    return "'" + cell if _FORMULA.match(cell) and not _NEGATIVE.fullmatch(cell) else cell


def unprotect(cell: str) -> str:
    return cell[1:] if cell.startswith("'") and _FORMULA.match(cell) else cell


def to_cell(value: Any) -> str:
    """Write a JSON value so that `from_cell` restores it. A string is quoted only if it would be read as JSON."""
    return value if type(value) is str and from_cell(value) == value else orjson.dumps(value).decode()


def from_cell(cell: str) -> Any:
    try:
        return orjson.loads(cell)
    except ValueError:
        return cell


def failed_table(
    store: Store,
    found: ImportStats,
    *,
    rejected_cells: bool = True,
    edited: Mapping[str, tuple[str, list[str]]] | None = None,
) -> Table:
    """Return the rejected and dead rows.

    Without `rejected_cells`, a rejected row shows only its line, because its reason may quote a cell.
    `edited` has a newer reason and newer cells for the rows whose correction was rejected, by `batchq_row`.
    """

    def row(line: int, key: str, reason: str, cells: list[str]) -> _Keyed:
        reference = f"{found.id} {key}"
        reason, cells = (edited or {}).get(reference, (reason, cells))
        return line, key, [str(line or ""), reason, reference, *cells]

    def rows() -> Iterator[_Keyed]:
        for number, line, reason, cells in rejected_rows(store, found):
            yield row(line, f"#{number}", *((reason, cells) if rejected_cells else ("rejected", [])))
        for job in _jobs(store, found, State.DEAD):
            reason = abridge(" ".join(Outline.of(job).failure.split()), 500) or job.reason
            yield row(_line(job), job.id, reason, _cells(found.record, job))

    return _table(found.record, [*FAILED_COLUMNS, *found.record.columns], rows())


def results_table(store: Store, found: ImportStats) -> Table:
    """Return the completed rows whose results are still stored."""
    rows = (
        (_line(job), job.id, [str(_line(job) or ""), *_cells(found.record, job), _text(job.result)])
        for job in _jobs(store, found, State.COMPLETED)
    )
    return _table(found.record, ["batchq_line", *found.record.columns, "batchq_result"], rows)


def _table(record: ImportRecord, header: list[str], rows: Iterable[_Keyed]) -> Table:
    return Table(header, _sorted(rows), ";" if record.delimiter == ";" else ",")


def _sorted(rows: Iterable[_Keyed]) -> Iterator[list[str]]:
    """Sort in a temporary file, and drop the jobs that a scan listed twice."""
    with closing(sqlite3.connect("", check_same_thread=False)) as db:
        db.execute("CREATE TABLE row(line, key, cells, PRIMARY KEY(line, key))")
        packed = ((line, key, orjson.dumps(cells)) for line, key, cells in rows)
        db.executemany("INSERT OR IGNORE INTO row VALUES(?,?,?)", packed)
        for (cells,) in db.execute("SELECT cells FROM row ORDER BY line, key"):
            yield orjson.loads(cells)


def _jobs(store: Store, found: ImportStats, state: State) -> Iterator[Job]:
    for batch in found.batches:
        if getattr(batch, state.value):
            yield from Listing(Scan(store, [batch.queue], [state], Selection(batch=batch.id)))


def _line(job: Job) -> int:
    return line if type(line := job.metadata.get(LINE_KEY)) is int else 0


def _cells(record: ImportRecord, job: Job) -> list[str]:
    """Turn a job's arguments back into the row that they came from. Columns that were left out are empty."""
    if not record.job:
        return [to_cell({"job": job.job, "args": job.args, "kwargs": job.kwargs})]
    if record.positional:
        values = dict(zip(record.parameters or record.columns, job.args, strict=False))
    else:
        columns = {parameter: column for column, parameter in record.parameters.items()}
        values = {columns.get(name, name): value for name, value in job.kwargs.items()}
    # The rejected rows beside these are in the file's own style, and a column has one decimal mark.
    for column, value in values.items():
        if record.spellings.get(column) == "comma" and (type(value) is str or record.kind == "text"):
            values[column] = _text(value).replace(".", ",")
    if record.kind == "json":
        return [to_cell(job.args or values)]
    return [_cell(record, column, values[column]) if column in values else "" for column in record.columns]


def _cell(record: ImportRecord, column: str, value: Any) -> str:
    if record.types.get(column) in ("json", "json?") and record.kind == "text":
        return orjson.dumps(value).decode()
    return to_cell(value) if record.kind == "parquet" else _text(value)


def _text(value: Any) -> str:
    return "" if value is None else value if type(value) is str else orjson.dumps(value).decode()
