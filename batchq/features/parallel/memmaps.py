"""A worker gets a copy of a `numpy.memmap`, which is read-only because writes to it would not reach the file."""

import sys
from typing import Any

_ADVICE = (
    "The workers of batchq.map get a read-only copy of a numpy.memmap. To write to its file, open it inside the "
    "function. For scratch work, call its copy()."
)
_has_loaded_one = False


def item_reducers() -> dict[type, Any]:
    """Return the entries that the dispatch table of a map's items needs."""
    memmap = getattr(sys.modules.get("numpy"), "memmap", None)
    return {} if memmap is None else {memmap: _reduce_any}


def _reduce_any(value: Any) -> Any:
    reduced = reduce(value)
    return value.__reduce_ex__(5) if reduced is NotImplemented else reduced


def reduce(value: Any) -> Any:
    """For `reducer_override`. Slices keep their mode, and copies in memory have none."""
    numpy = sys.modules.get("numpy")
    if numpy and issubclass(type(value), numpy.memmap) and getattr(value, "mode", None) in ("r+", "w+"):
        return _read_only, (numpy.asarray(value), type(value))
    return NotImplemented


def _read_only(array: Any, kind: type) -> Any:
    global _has_loaded_one
    _has_loaded_one = True
    array.flags.writeable = False
    return array.view(kind)


def explain(error: Exception) -> None:
    if _has_loaded_one and isinstance(error, ValueError) and "read-only" in str(error):
        error.add_note(_ADVICE)
