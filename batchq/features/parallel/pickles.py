"""Passes values and exceptions between a map and its workers."""

import errno
import os
import pickle
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from types import SimpleNamespace
from typing import Any, NamedTuple

from batchq.client.failures import RemoteTraceback

#: A larger pickle is cheaper in a file than in its group.
INLINE_BYTES = 8 << 10


class WriteError(OSError):
    """The map cannot write its own files, which is no item's fault."""

    @classmethod
    def of(cls, number: int | None, folder: str) -> WriteError:
        number = number or errno.EIO
        return cls(number, f"batchq.map cannot write to this folder ({os.strerror(number)})", folder)


@contextmanager
def writing_to(folder: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise WriteError.of(error.errno, folder) from None


def append(descriptor: int, data: bytes, folder: str) -> None:
    """Add a record to a file in this folder, with one system call."""
    try:
        written = os.write(descriptor, data)
    except OSError as error:
        raise WriteError.of(error.errno, folder) from None
    if written < len(data):
        raise WriteError.of(errno.ENOSPC, folder)


def pickle_parts(value: object, pickler: type[pickle.Pickler] = pickle.Pickler) -> list[Any]:
    """Protocol 5 hands over large buffers as they are, so an array is copied only when it is written."""
    parts: list[Any] = []
    file = SimpleNamespace(write=parts.append)
    if pickler is pickle.Pickler:
        # For a small value, this is much cheaper than creating a Pickler.
        pickle.dump(value, file, 5)
    else:
        pickler(file, 5).dump(value)
    return parts


def inline_pickle(parts: list[Any]) -> bytes:
    """Return a small pickle, or empty bytes for a large one."""
    return parts[0] if len(parts) == 1 and len(parts[0]) <= INLINE_BYTES else b""


def dump(
    value: object, folder: str, index: int, kind: str, pickler: type[pickle.Pickler] = pickle.Pickler
) -> tuple[bytes, int]:
    """Return a small pickle and its size. Write a large one to a file, and return empty bytes and its size."""
    if data := inline_pickle(parts := pickle_parts(value, pickler)):
        return data, len(data)
    with writing_to(folder), open(f"{folder}/{index}.{kind}", "wb") as file:
        file.writelines(parts)
        return b"", file.tell()


def load(data: bytes, folder: str, index: int, kind: str) -> Any:
    """The reverse of `dump`."""
    if data:
        return pickle.loads(data)
    with open(f"{folder}/{index}.{kind}", "rb") as file:
        return pickle.load(file)


def discard(folder: str, index: int, kind: str) -> None:
    with suppress(FileNotFoundError):
        os.unlink(f"{folder}/{index}.{kind}")


class Failure(NamedTuple):
    """An exception and its traceback."""

    data: bytes
    trace: str

    @classmethod
    def of(cls, error: Exception) -> Failure | None:
        """Return None if the exception cannot be rebuilt in another process."""
        for candidate in (error, _WithoutInit(error)):
            with suppress(Exception):
                copy = pickle.loads(data := pickle.dumps(candidate))
                if type(copy) is type(error) and (candidate is not error or str(copy) == str(error)):
                    return cls(data, "".join(traceback.format_exception(error)).rstrip())
        return None

    def rebuild(self) -> Exception:
        error: Exception = pickle.loads(self.data)
        error.__cause__ = RemoteTraceback(f"in the worker\n{self.trace}")
        return error


class _WithoutInit(NamedTuple):
    """Pickle calls an exception's class with its `args`, which is wrong if `__init__` has other parameters."""

    error: Exception

    def __reduce__(self) -> tuple[Any, ...]:
        return _new_exception, (type(self.error), self.error.args), vars(self.error)


def _new_exception(kind: type[Exception], args: tuple[Any, ...]) -> Exception:
    error = kind.__new__(kind)
    error.args = args
    return error
