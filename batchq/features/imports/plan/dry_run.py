"""Finds, during a dry run, what the worker would do with each row's arguments. This changes no count."""

from collections import Counter
from collections.abc import Iterator
from datetime import date
from types import NoneType
from typing import Any

from batchq.core.formats.record import handler_name
from batchq.core.handlers.registry import HandlerSpec
from batchq.core.util.json import orjson
from batchq.core.values.cells import is_unix_time
from batchq.errors import ConfigError
from batchq.features.imports.convert.build import Build, Placed
from batchq.features.imports.corrections.digests import ENQUEUED
from batchq.features.imports.corrections.original import Outcomes
from batchq.features.imports.listener import ImportListener
from batchq.features.imports.open.opener import Input
from batchq.features.imports.readers.columns import warn_of_unix_time
from batchq.features.imports.readers.options import ReaderOptions
from batchq.features.imports.readers.rows import Row, UnreadableRow, shorten


def reusing_last_job(build: Build) -> Build:
    """Return a builder with which the check of a row and its count share one job."""
    last: tuple[object, Placed] | None = None

    def build_once(value: Any) -> Placed:
        nonlocal last
        if last is None or last[0] is not value:
            last = value, build(value)
        return last[1]

    return build_once


class ArgumentCheck:
    def __init__(self, input_: Input, options: ReaderOptions, build: Build, listener: ImportListener) -> None:
        self._input = input_
        self._build = build
        self._listener = listener
        self._options = options
        parameters = input_.parameters
        self._shape = parameters.shape
        self._optional_text = [name for name in parameters.names if {str, NoneType} <= parameters.classes(name)]
        self._empty: Counter[str] = Counter()
        self._unix_times: set[str] = set()
        self._refused = 0

    def watch(self, rows: Iterator[Row | UnreadableRow], outcomes: Outcomes | None) -> Iterator[Row | UnreadableRow]:
        """Yield all rows, and check those that would run."""
        handler = self._input.handler
        may_validate = self._input.envelope_handlers or (handler and handler.validate)
        if not (self._optional_text or may_validate):
            yield from rows
            return
        for position, row in enumerate(rows):
            if isinstance(row, Row) and (outcomes is None or outcomes(position) != ENQUEUED):
                self._check(row)
            yield row
        self._summarize()

    def _check(self, row: Row) -> None:
        try:
            job = orjson.loads(self._build(row.value)[1].row)
        except ValueError, TypeError, ConfigError:
            # The run reports this row as rejected.
            return
        args, kwargs = job.get("args", []), job.get("kwargs", {})
        stored = self._by_name(args, kwargs)
        for name in self._optional_text:
            if stored.get(name) == "":
                self._empty[name] += 1
        handler = self._handler_of(job)
        if handler is None or not handler.validate:
            return
        try:
            handler.types.convert(args, kwargs, job.get("typed", ()), validate=True)
        except Exception as error:  # noqa: BLE001 - a validator may raise anything
            self._refused += 1
            self._options.warn(f"line {row.line} would fail validation: {shorten(str(error), 300)}")
            return
        for name, value in self._by_name(args, kwargs).items():
            if isinstance(value, date) and name not in self._unix_times and is_unix_time(str(stored[name])):
                self._unix_times.add(name)
                warn_of_unix_time(self._options.warn, self._column(name), str(stored[name]), value.isoformat())

    def _handler_of(self, job: dict[str, Any]) -> HandlerSpec | None:
        handlers = self._input.envelope_handlers
        if handlers is None:
            return self._input.handler
        name = handler_name(job["job"])
        return handlers.get(name) if name in handlers else None

    def _by_name(self, args: list[Any], kwargs: dict[str, Any]) -> dict[str, Any]:
        if not args:
            return kwargs.copy()
        return dict(zip(self._shape, args, strict=False)) | kwargs

    def _column(self, parameter: str) -> str:
        columns = {name: column for column, name in self._input.column_map.parameters.items()}
        return columns.get(parameter, parameter)

    def _summarize(self) -> None:
        if self._refused:
            self._options.warn(f"{self._refused} rows would fail validation in the worker. Correct them in the file.")
        for name, count in self._empty.items():
            self._listener.warn(
                f"{self._input.source.shown}: {count} empty cells of column {shorten(self._column(name))} arrive as "
                f'"", because {name} can be a str. For None, use `{name} or None` in the handler.'
            )
