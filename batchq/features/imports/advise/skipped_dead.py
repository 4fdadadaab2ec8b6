"""Counts the rows that --only-changed leaves out although their jobs are dead. This changes no job."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import chain
from typing import Any

from batchq.client.scan import Scan
from batchq.core.formats.packs import unpacked
from batchq.core.formats.states import State
from batchq.core.reporting.selection import Selection
from batchq.core.storage.store import Store
from batchq.features.imports.convert.build import JobTerms
from batchq.features.imports.convert.column_map import ColumnMap
from batchq.features.imports.corrections.digests import ENQUEUED, digests_of
from batchq.features.imports.corrections.original import Outcomes
from batchq.features.imports.readers.rows import Row, UnreadableRow
from batchq.features.imports.reports.queries import ImportStats


class SkippedDeadRows:
    def __init__(self, store: Store, imports: Sequence[ImportStats], terms: JobTerms, column_map: ColumnMap) -> None:
        self._converter = terms.converter
        self._column_map = column_map
        self._digests = {digest for arguments in _dead_arguments(store, imports) for digest in digests_of(arguments)}
        self.count = 0

    def watch(self, rows: Iterator[Row | UnreadableRow], outcomes: Outcomes | None) -> Iterator[Row | UnreadableRow]:
        """Yield all rows. Without `outcomes`, the file is unchanged, so all of them are left out."""
        for position, row in enumerate(rows):
            is_left_out = outcomes is None or outcomes(position) == ENQUEUED
            if self._digests and is_left_out and isinstance(row, Row):
                with suppress(ValueError, TypeError):
                    self._check(row)
            yield row

    def _check(self, row: Row) -> None:
        arguments = self._column_map(row.value)
        if self._converter is not None:
            arguments = self._converter.for_pack(arguments)
        [digest] = digests_of([arguments])
        if digest in self._digests:
            self._digests.remove(digest)
            self.count += 1


def _dead_arguments(store: Store, imports: Sequence[ImportStats]) -> Iterator[list[Any]]:
    """Yield the arguments of each dead job's rows."""
    for batch in chain.from_iterable(one.batches for one in imports):
        for job in Scan(store, [batch.queue], [State.DEAD], Selection(batch=batch.id)).decoded():
            yield [row.kwargs or row.args for row in unpacked(job)]
