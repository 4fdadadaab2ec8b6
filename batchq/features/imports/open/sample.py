"""The first rows of an input, which are examined before anything is enqueued."""

import re
from collections.abc import Callable, Iterator
from itertools import chain, islice
from typing import Any

from batchq.core.formats.record import handler_name
from batchq.core.storage.store import MAX_JOBS
from batchq.core.util.json import orjson
from batchq.errors import ConfigError
from batchq.features.imports.convert.build import Build, Placed
from batchq.features.imports.readers.opened import Opened
from batchq.features.imports.readers.rows import InputRefused, Row, Unreadable, UnreadableRow, listed, shorten
from batchq.features.imports.readers.source import SAMPLE, failing

MAX_ROWS = 1000
#: A sample with fewer rejected rows is never refused.
MIN_REJECTED = 20
#: The number of jobs that a dry run shows.
SHOWN = 3

_ZERO_PADDED = re.compile(r"0\d+")


class Sample:
    def __init__(self, opened: Opened, *, is_stream: bool) -> None:
        self.rows: list[Row | UnreadableRow] = []
        #: The rows after the sample.
        self.rest: Iterator[Row | UnreadableRow] = opened.rows
        size = 0
        try:
            # The first chunk of a slow stream must not wait for more rows than it holds.
            for row in islice(opened.rows, MAX_JOBS if is_stream else MAX_ROWS):
                self.rows.append(row)
                size += sum(map(len, row.raw))
                if size > SAMPLE:
                    break
        except Unreadable as error:
            self.rest = failing(error)
        values = [row.value for row in self.rows if isinstance(row, Row)]
        objects = [value for value in values if type(value) is dict]
        #: The header, or else the keys of the sample's objects.
        self.columns = opened.names or list(dict.fromkeys(chain.from_iterable(objects)))
        #: The names of the columns of a table without a header.
        self.numbers = [str(number + 1) for number in range(len(values[0]) if values else 0)]

    def zero_padded(self) -> dict[str, int]:
        """Return the length of the codes that start with a zero, by column."""
        found: dict[str, int] = {}
        for row in self.rows:
            if isinstance(row, Row):
                cells = row.value.values() if isinstance(row.value, dict) else row.value
                for column, cell in zip(self.columns or self.numbers, cells, strict=False):
                    if type(cell) is str and cell.startswith("0") and _ZERO_PADDED.fullmatch(cell):
                        found.setdefault(column, len(cell))
        return found

    def _built(self, build: Build) -> Iterator[tuple[int, Placed | str]]:
        """Yield each row's line, with its job or the reason why it is rejected."""
        for row in self.rows:
            try:
                yield row.line, row.reason if isinstance(row, UnreadableRow) else build(row.value)
            except (ValueError, TypeError, ConfigError) as error:
                yield row.line, str(error)

    def decoded_jobs(self, build: Build) -> Iterator[dict[str, Any]]:
        return (orjson.loads(placed[1].row) for _, placed in self._built(build) if not isinstance(placed, str))

    def check(self, build: Build, notes: list[str], advice: str) -> None:
        """Raise InputRefused if most rows are rejected, because the file is then probably being misread."""
        rejected = [(line, reason) for line, reason in self._built(build) if isinstance(reason, str)]
        if len(rejected) >= MIN_REJECTED and 2 * len(rejected) > len(self.rows):
            line, reason = rejected[0]
            raise InputRefused(
                f"{len(rejected)} of the first {len(self.rows)} rows would be rejected, starting with line {line}: "
                f"{shorten(reason, 300)}. The file was read as {listed(notes)}. Check the header and the options, or "
                "use --allow-rejects to import the other rows. "
                f"{advice or 'If the rows are wrong, correct them in the file.'}"
            )

    def first_jobs(
        self, build: Build, would_run: Callable[[int], bool] = lambda position: True
    ) -> list[dict[str, Any]]:
        built = (one for position, one in enumerate(self._built(build)) if would_run(position))
        jobs = ((line, *placed) for line, placed in built if not isinstance(placed, str))
        return [
            {"line": line, "queue": queue, "job": handler_name(row["job"])}
            | {"args": row.get("args", []), "kwargs": row.get("kwargs", {})}
            for line, queue, job in islice(jobs, SHOWN)
            if (row := orjson.loads(job.row))
        ]
