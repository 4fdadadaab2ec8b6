"""One attempt to run a job: its validated row, its limits, and the view that a batch handler gets."""

from __future__ import annotations

from typing import Any

from batchq.job import Claim
from batchq.jsons import orjson

#: The largest integer that every store holds exactly.
MAX_INTEGER = 2**53

_TYPES: dict[str, Any] = {
    "job": str,
    "args": list,
    "kwargs": dict,
    "t": int,
    "at": int,
    "max": int,
    "timeout": int,
    "keep": int,
}
_MINIMUMS = {"t": 0, "at": -MAX_INTEGER, "max": 1, "timeout": 1, "keep": 0}


def parse_row(claim: Claim) -> dict[str, Any]:
    """Decode and validate a claimed job. Unknown fields are ignored, and null counts as absent.

    Raises ValueError. The message names the field but not its value, which may be private.
    """
    row = orjson.loads(claim.row)
    if type(row) is not dict:
        raise ValueError(f"expected a JSON object, found {type(row).__name__}")
    for name, value in row.items():
        expected = _TYPES.get(name)
        if type(value) is not expected:
            if expected is not None and value is not None:
                raise ValueError(f'field "{name}" must be {expected.__name__}, found {type(value).__name__}')
        elif expected is int and not _MINIMUMS[name] <= value <= MAX_INTEGER:
            raise ValueError(f'field "{name}" must be between {_MINIMUMS[name]} and {MAX_INTEGER}')
    if not row.get("job"):
        raise ValueError('field "job" is missing or empty')
    if row.get("t") is None:
        raise ValueError('field "t" is missing')
    if not 0 <= claim.forgiven < claim.token <= MAX_INTEGER:
        raise ValueError("the attempt counters are out of range")
    return row
