"""Reads a Parquet file in small batches. Values keep their types if JSON has them, and become text otherwise."""

from __future__ import annotations

import base64
import io
import math
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import date, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

from batchq.core.json import orjson
from batchq.importing.options import Wanted
from batchq.importing.rows import Bad, Opened, Refused, Row, Unreadable, listed, shorten
from batchq.importing.source import Source

_BATCH = 512
_UNCHANGED = frozenset((str, int, bool, type(None)))


class _CountingFile(io.FileIO):
    """Counts the bytes read, because the library does not report the number of rows."""

    count = 0

    def read(self, size: int | None = -1, /) -> bytes:
        data = super().read(size)
        self.count += len(data)
        return data


def open_parquet(source: Source, wanted: Wanted) -> Opened:
    """Read the schema. Raises Refused."""
    try:
        from arro3.io import read_parquet
    except ImportError:
        raise Refused("Reading Parquet requires another package: pip install arro3-io") from None
    file = _CountingFile(source.file.fileno(), closefd=False)
    thread = source.resources.enter_context(ThreadPoolExecutor(1))

    def call(function: Callable[[], Any]) -> Any:
        # On the main thread, the library would report Ctrl-C during a read as a damaged file.
        future = thread.submit(function)
        if error := future.exception():
            raise Unreadable(f"cannot read the Parquet data ({shorten(str(error), 120)})") from error
        return future.result()

    try:
        reader = call(lambda: read_parquet(file, batch_size=_BATCH))
    except Unreadable as error:
        raise Refused(f"{error}. Export the file again.") from error
    # pandas stores an unnamed index as a column.
    names = [name for name in reader.schema.names if not name.startswith("__index_level_")]
    if len(set(names)) < len(names):
        raise Refused(f"The column names are not unique: {listed(names)}. Export the file with other names.")
    ignored = [f"ignoring {name}" for name in reader.schema.names if name not in names]
    batches = ([_values(batch.column(name), batch.schema.field(name)) for name in names] for batch in reader)

    def rows() -> Iterator[Row | Bad]:
        line = 0
        while (columns := call(lambda: next(batches, None))) is not None:
            source.advance(file.count, source.size or 0)
            for cells in zip(*columns, strict=True):
                line += 1
                faults: list[str] = []
                values = [cell if type(cell) in _UNCHANGED else _to_json(cell, faults) for cell in cells]
                value = values if wanted.positional else dict(zip(names, values, strict=True))
                try:
                    raw = (orjson.dumps(value),)
                except TypeError as error:
                    raw, faults = (repr(value).encode(),), [str(error)]
                yield Bad(line, faults[0], raw) if faults else Row(line, value, raw)

    positional = bool(wanted.positional)
    return Opened(rows(), ignored, {"columns": names, "positional": positional}, names, positional)


def _values(column: Any, field: Any) -> list[Any]:
    from arro3.core import DataType

    if DataType.is_timestamp(column.type) or DataType.is_date(column.type) or DataType.is_time(column.type):
        # Python's types would drop nanoseconds.
        column = column.cast(DataType.string())
    values: list[Any] = column.to_pylist()
    if field.metadata.get(b"ARROW:extension:name") == b"arrow.uuid":
        return [value and str(UUID(bytes=value)) for value in values]
    return values


def _to_json(value: Any, faults: list[str]) -> Any:
    match value:
        case float() if not math.isfinite(value):
            faults.append(f"{value} is not a valid JSON number")
            return str(value)
        case list() | tuple():
            return [_to_json(item, faults) for item in value]
        case dict():
            return {key: _to_json(item, faults) for key, item in value.items()}
        case date() | time():
            return value.isoformat()
        case timedelta():
            return value.total_seconds()
        case Decimal():
            return f"{value:f}"
        case bytes():
            return base64.b64encode(value).decode()
        case _:
            return value
