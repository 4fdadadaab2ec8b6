"""Compares arrays by their contents if their pickles differ for equal values, as those of tensors do."""

import pickle
import sys
from hashlib import sha256
from typing import Any

#: The classes of the arrays whose copies had another pickle.
_unstable: set[type] = set()


def has_unstable_pickle(value: Any) -> bool:
    """Return whether this is an array, by the DLPack protocol, whose pickle depends on more than its value."""
    if not hasattr(kind := type(value), "__dlpack__") or hasattr(kind, "__array_interface__"):
        return False
    if kind not in _unstable and (data := pickle.dumps(value)) != pickle.dumps(pickle.loads(data)):
        _unstable.add(kind)
    return kind in _unstable


def contents_of(array: Any) -> tuple[object, ...]:
    """Return an array's description and a digest of its elements. Raises any error if they cannot be read."""
    try:
        import numpy

        # An array that records gradients exports only its `data`.
        digest = sha256(numpy.ascontiguousarray(numpy.asarray(getattr(array, "data", array))).data)
    except Exception:  # noqa: BLE001 - NumPy is missing, or does not support the element type or the device
        digest = sha256()
        for row in array if len(array.shape) > 1 else [array]:
            digest.update(pickle.dumps(row.tolist(), 5))
    attributes = [getattr(array, name, None) for name in ("device", "requires_grad", "__dict__")]
    # An array that was computed from others warns if its gradient is read.
    gradient = getattr(array, "grad", None) if getattr(array, "is_leaf", False) else None
    return str(array.dtype), tuple(array.shape), digest.digest(), attributes, gradient


def with_zero_padding(value: Any) -> Any:
    """Return a NumPy record array with its padding set to zero, and any other value unchanged.

    The bytes between the fields of a NumPy record are arbitrary, but its pickle includes them.
    """
    numpy = sys.modules.get("numpy")
    if numpy is None or type(value) is not numpy.ndarray or not (names := value.dtype.names):
        return value
    if value.itemsize == sum(value.dtype[name].itemsize for name in names):
        return value
    copy = numpy.zeros(value.shape, value.dtype)
    for name in names:
        copy[name] = value[name]
    copy.flags.writeable = value.flags.writeable
    return copy
