"""Reads a table of failed rows back. Its dead jobs are requeued with the new arguments, and its rejected rows enqueued.

The rows are copied to a temporary file in the form of the original input, so that the usual readers convert them.
"""

from __future__ import annotations

import os
import re
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from itertools import chain
from typing import IO

from batchq.client.jobs import requeue_edited
from batchq.core.batch import NewBatch
from batchq.core.cells import StoredNumber
from batchq.core.chunks import chunked
from batchq.core.json import orjson
from batchq.core.states import ResultCode, State
from batchq.core.store import Store
from batchq.errors import ConfigError
from batchq.features.imports.build import Build, Placed
from batchq.features.imports.queries import LINE_KEY, ImportRecord, ImportStats, find_import
from batchq.features.imports.readers.formats import open_rows
from batchq.features.imports.readers.options import ReaderOptions
from batchq.features.imports.readers.rows import InputRefused, Opened, Row, Unreadable, UnreadableRow, listed
from batchq.features.imports.readers.source import InputSource, open_source
from batchq.features.imports.run import ChunkSender, RowJob
from batchq.features.imports.tables import FAILED_COLUMNS, csv_line, from_cell, unprotect
from batchq.features.imports.tracker import describe
from batchq.job import ID, Edit, Job, NewJob

#: A larger workbook is not examined, because every import of one would have to open it twice.
_MAX_WORKBOOK = 2 << 20
_WIDTH = len(FAILED_COLUMNS)


@dataclass(frozen=True, slots=True)
class _Entry:
    """Where a row of the table comes from."""

    #: Its line in the table, and in the original file.
    line: int
    original_line: int
    #: A job's id, or `#` and the number of a rejected row.
    key: str


def _table_rows(source: InputSource, resources: ExitStack) -> Iterator[tuple[int, list[str]]] | None:
    """Return the lines and cells of a table of failed rows, from its header on, or None for any other input."""
    if source.size is None:
        return None
    start = os.pread(source.file.fileno(), 64, 0)
    # Dropping the zero bytes makes UTF-16 look like ASCII.
    before, marker, after = start.replace(b"\0", b"").partition(FAILED_COLUMNS[0].encode())
    delimiter = after.lstrip(b'"')[:1].decode("latin-1")
    reader_options = ReaderOptions(header=False, skip_lines=0, positional=True, allow_rejects=True)
    if marker and len(before) <= 4 and delimiter in (",", ";", "\t"):
        reader_options = replace(reader_options, format="csv", delimiter=delimiter, quote='"', escape="none")
    elif not start.startswith(b"PK") or source.size > _MAX_WORKBOOK:
        return None
    table = resources.enter_context(closing(open_source(source.path)))
    try:
        opened = open_rows(table, reader_options)
        rows = (
            (row.line, describe(row, table, opened.facts)[1] if isinstance(row, UnreadableRow) else list(row.value))
            for row in opened.rows
        )
        _, header = next(rows, (0, []))
    except (InputRefused, Unreadable):
        if marker:
            raise
        return None
    return chain([(1, header)], rows) if header[:_WIDTH] == FAILED_COLUMNS else None


class Correction:
    """A table of failed rows, and the import that it belongs to."""

    def __init__(self, store: Store, found: ImportStats, entries: dict[int, _Entry], copy: InputSource) -> None:
        self._store = store
        self.found = found
        #: By line in the copy.
        self._entries = entries
        self.copy = copy

    @classmethod
    def open(cls, source: InputSource, store: Callable[[], Store], decimal: str | None) -> Correction | None:
        """Return None if the source is any other input. Raises InputRefused."""
        if (table := _table_rows(source, source.resources)) is None:
            return None
        _, header = next(table)
        rows = ((line, cells) for line, cells in table if any(cells))
        if (first := next(rows, None)) is None:
            raise InputRefused("The table has no failed rows.")
        import_id = "".join(first[1][2:_WIDTH]).partition(" ")[0]
        if (found := find_import(store(), import_id)) is None:
            raise InputRefused(
                f"The table belongs to the import {import_id!r:.60}, which has expired or is in another store. To "
                f"import its rows as new ones, delete the first {_WIDTH} columns."
            )
        if found.state == "reading":
            raise InputRefused(f"The import {import_id} is still reading its file. Wait for it to finish.")
        expected = found.record.columns
        if list(map(unprotect, _trimmed(header[_WIDTH:], 0))) != expected:
            raise InputRefused(f"The columns after {FAILED_COLUMNS[-1]} must stay {listed(expected)}, in this order.")
        file = source.resources.enter_context(tempfile.NamedTemporaryFile())  # noqa: SIM115
        entries = _copy(chain([first], rows), found, decimal, file)
        return cls(store(), found, entries, source.resources.enter_context(closing(open_source(file.name))))

    def read(self, given: ReaderOptions) -> Opened:
        """Open the copy. The options that describe the original file's layout do not apply to it."""
        record = self.found.record

        def types_of(names: Sequence[str], positional: bool) -> dict[str, str]:
            types = record.types
            if given.handler_types is not None and given.types != "handler":
                types = given.handler_types(names, record.positional)
            # The columns that are left out are empty in the rows of dead jobs.
            kept = record.parameters if record.kind != "json" and record.parameters else names
            return {column: kind for column, kind in types.items() if column in kept}

        reader_options = ReaderOptions(
            format="ndjson",
            encoding="utf-8",
            types="recorded" if record.types or given.types else None,
            handler_types=types_of,
            decimal=given.decimal,
            date_order=given.date_order,
            spellings=record.spellings,
            envelope=not record.job,
            max_payload=given.max_payload,
            allow_rejects=True,
        )
        if record.kind == "text":
            reader_options = replace(
                reader_options, format="csv", delimiter=",", quote='"', escape="none", skip_lines=0
            )
            reader_options = replace(
                reader_options, header=False, columns=tuple(record.columns), short_rows=given.short_rows
            )
        opened = open_rows(self.copy, reader_options)
        if record.kind == "json":
            return opened
        rows = opened.rows
        if record.positional:
            rows = (row._replace(value=list(dict(row.value).values())) if isinstance(row, Row) else row for row in rows)
        return replace(opened, rows=rows, names=record.columns, positional=record.positional)

    def apply(self, opened: Opened, build: Build, sender: ChunkSender) -> dict[str, tuple[str, list[str]]]:
        """Run the rows that have not been corrected yet. Return the reason and cells of those that are rejected."""
        edited: dict[str, tuple[str, list[str]]] = {}

        def reject(entry: _Entry, bad: UnreadableRow) -> None:
            edited[f"{self.found.id} {entry.key}"] = describe(bad, self.copy, {"format": self.found.record.kind})
            sender.counts.rejected += 1
            sender.observer.rejected(UnreadableRow(entry.line, bad.reason, ()))

        def jobs() -> Iterator[tuple[_Entry, Row, Placed]]:
            for row in opened.rows:
                entry = self._entries.pop(row.line, None) or _Entry(0, 0, "")
                if isinstance(row, UnreadableRow):
                    reject(entry, row)
                    continue
                try:
                    yield entry, row, build(row.value)
                except (ValueError, TypeError, ConfigError) as error:
                    reject(entry, UnreadableRow(row.line, str(error), row.raw))
            for entry in self._entries.values():
                reject(entry, UnreadableRow(0, "the row is empty", ()))

        record = self.found.record
        sender.batch, sender.file = f"{self.found.id}.{len(record.batches)}", self.found.batches[0].name
        try:
            for chunk in chunked(jobs(), lambda item: len(item[2][1].row)):
                corrected = int(record.corrected, 16)
                new: dict[int, tuple[_Entry, RowJob]] = {}
                for entry, row, (queue, job) in chunk:
                    if entry.key.startswith("#"):
                        number = int(entry.key[1:])
                        # A fixed id keeps the row from running twice if this run is killed and repeated.
                        job = job if job.given else job._replace(id=f"{self.found.id}.row{number}", given=True)
                        if not corrected >> number & 1 and number not in new:
                            target = self.found.queue if record.job else queue
                            new[number] = entry, (len(job.row), entry.original_line, target, job, row.raw)
                            continue
                    if problem := self._requeue(entry, job, sender):
                        reject(entry, UnreadableRow(row.line, problem, row.raw))
                if new:
                    self._enqueue(new, sender, reject)
        finally:
            for queue, batch_id in record.batches:
                if batch_id == sender.batch:
                    self._store.conclude(queue, batch_id)
        return edited

    def _enqueue(
        self,
        new: dict[int, tuple[_Entry, RowJob]],
        sender: ChunkSender,
        reject: Callable[[_Entry, UnreadableRow], None],
    ) -> None:
        """Enqueue rejected rows, given by number. The import's first batch may have ended, so they join a new one."""
        jobs = [job for _, job in new.values()]
        record, is_real = self.found.record, sender.producer is not None
        for queue in {queue for _, _, queue, _, _ in jobs} if is_real else ():
            if (queue, sender.batch) not in record.batches:
                self._store.begin(queue, NewBatch(sender.batch, sender.file))
                record.batches.append((queue, sender.batch))
                record.save(self._store)
        sender.send(jobs)
        conflicts, corrected = sender.finish(), int(record.corrected, 16)
        for position, (number, (entry, _)) in enumerate(new.items()):
            if position in conflicts:
                reject(entry, conflicts[position])
            else:
                corrected |= 1 << number
        record.corrected = f"{corrected:x}"
        if is_real:
            record.save(self._store)

    def _requeue(self, entry: _Entry, new: NewJob, sender: ChunkSender) -> str:
        """Requeue a job with new arguments if it is still dead. Return the reason if the store refuses that."""
        was_rejected = entry.key.startswith("#")
        job = self._dead_job(job_id := new.id if was_rejected else entry.key)
        # A corrected row may have been a duplicate of another row, whose job it must not change.
        if job is None or (was_rejected and job.metadata.get(LINE_KEY) != entry.original_line):
            sender.counts.earlier += 1
            return ""
        if sender.producer is not None:
            sender.observer.sending([job.queue])
            row = orjson.loads(new.row)
            edit = {job_id: Edit(row.get("args", []), row.get("kwargs", {}))}
            [code] = requeue_edited(self._store, job.queue, edit, sender.producer.settings.max_payload_bytes).codes
            if code is not ResultCode.OK:
                return f"its job {job_id} cannot be requeued ({code.value})"
        sender.counts.enqueued += 1
        return ""

    def _dead_job(self, job_id: str) -> Job | None:
        for queue in {queue for queue, _ in self.found.record.batches}:
            job = self._store.get(queue, job_id)
            if job is not None and job.state is State.DEAD and job.batch.startswith(self.found.id):
                return job
        return None


def _copy(
    rows: Iterator[tuple[int, list[str]]], found: ImportStats, decimal: str | None, file: IO[bytes]
) -> dict[int, _Entry]:
    """Write the rows without the table's own columns, and return their entries by line. Raises InputRefused."""
    entries, position, record = {}, 1, found.record
    marks = [decimal or record.spellings.get(column) if column in record.types else None for column in record.columns]
    for line, cells in rows:
        original_line, _, reference = [*cells, "", ""][:_WIDTH]
        import_id, _, key = reference.partition(" ")
        number = int(key[1:]) if re.fullmatch(r"#[0-9]{1,9}", key) else None
        if import_id != found.id or not (ID.fullmatch(key) if number is None else number < found.record.stored):
            raise InputRefused(
                f"Line {line} is not a row of the import {found.id}. Do not change the column {FAILED_COLUMNS[-1]}, "
                "and import new rows from a separate file."
            )
        entries[position] = _Entry(line, int(original_line) if re.fullmatch(r"[0-9]{1,15}", original_line) else 0, key)
        values = list(map(unprotect, cells[_WIDTH:]))
        # A workbook's numbers have a point, but in the copy they are text like the rest of their column.
        for place, (value, mark) in enumerate(zip(values, marks, strict=False)):
            if mark == "comma" and type(value) is StoredNumber:
                values[place] = value.replace(".", ",")
        text = _as_input(record, values)
        position += len(text.splitlines())
        file.write(text)
    file.flush()
    return entries


def _as_input(record: ImportRecord, cells: list[str]) -> bytes:
    cells = _trimmed(cells, len(record.columns))
    if record.kind == "text":
        return csv_line(cells)
    if record.kind == "json":
        return " ".join(re.split(r"[\r\n]", " ".join(cells))).encode() + b"\n"
    values = {column: from_cell(cell) for column, cell in zip(record.columns, cells, strict=False)}
    return orjson.dumps(values) + b"\n"


def _trimmed(cells: list[str], width: int) -> list[str]:
    """Remove the empty cells after `width`, which a spreadsheet adds if another row is longer."""
    while len(cells) > width and not cells[-1]:
        cells.pop()
    return cells
