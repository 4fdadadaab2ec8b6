"""Passes the results of steps into the jobs that depend on them. The functions yield after each store call."""

from __future__ import annotations

from collections.abc import Generator

from batchq.core.json import orjson
from batchq.core.payload import TYPED_RESULT
from batchq.core.store import MAX_JOBS
from batchq.features.workflows.record import MAX_DATA_BYTES, Shape, Template, WorkflowRecord, indexes_in, map_shape


class TooLarge(Exception):
    """The results exceed MAX_DATA_BYTES."""


def gather(record: WorkflowRecord, shape: Shape, used_bytes: int = 0) -> Generator[None, None, bytes]:
    """Return the results of the steps in `shape` as one result. A step without a result gives null."""
    indexes, is_typed = indexes_in(shape), False
    for position, index in enumerate(indexes):
        if not record.has(f"r{index}"):
            yield next(record.fetch("r", indexes[position : position + MAX_JOBS]))
        result = record.raw(f"r{index}")
        is_typed = is_typed or result.startswith(TYPED_RESULT)
        used_bytes += len(result)
        if used_bytes > MAX_DATA_BYTES:
            raise TooLarge
    value = map_shape(shape, lambda i: orjson.Fragment(record.raw(f"r{i}").removeprefix(TYPED_RESULT) or b"null"))
    return (TYPED_RESULT if is_typed else b"") + orjson.dumps(value)


def build_row(record: WorkflowRecord, template: Template) -> Generator[None, None, str]:
    if not template.inputs:
        return template.row
    row, used_bytes = orjson.loads(template.row), 0
    for key, shape in template.inputs:
        value = yield from gather(record, shape, used_bytes)
        used_bytes += len(value)
        row["args" if isinstance(key, int) else "kwargs"][key] = orjson.Fragment(value.removeprefix(TYPED_RESULT))
        if value.startswith(TYPED_RESULT):
            row.setdefault("typed", []).append(key)
    return orjson.dumps(row).decode()
