"""The regular files that a program has open when it forks. Without this, processes share positions and copy buffers."""

from __future__ import annotations

import fcntl
import gc
import io
import os
import stat
import sys
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain, compress
from operator import call
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

from batchq import log

#: A job's output up to this size is written at once, so that it does not mix with that of other workers.
BUFFER_BYTES = 8 << 20

_BUFFERS = (io.BufferedWriter, io.BufferedRandom)
_COMPRESSORS = ("gzip", "bz2", "lzma", "compression.zstd._zstdfile")

_SHARED_POSITION = "Workers share one position in this file, and may mix up its data. Open it without + in its mode."
_COMPRESSED = "What workers write to this compressed file is lost, and may damage it. Give each job its own file."

_found: WeakValueDictionary[int, Any] = WeakValueDictionary()
#: In a child, the buffered files that it can write. It is empty for most apps.
outputs: list[Any] = []
#: By file, the warnings that the next flush logs. Logging at once could write to that same file.
_warnings: dict[str, str] = {}


class Position(NamedTuple):
    fd: int
    inode: int
    offset: int


def find_outputs() -> None:
    """Search the heap for file objects. This writes to many pages, so it is not repeated for each fork."""
    kinds = set(map(id, (*_BUFFERS, io.TextIOWrapper, *_compressor_classes())))
    # Python cannot finish a tuple while the heap's list refers to it. The list is therefore filled, searched and
    # emptied in one call of C code, during which no other thread runs.
    heap: list[object] = []
    fill = map(heap.extend, map(call, [gc.get_objects]))
    search = compress(heap, map(kinds.__contains__, map(id, map(type, heap))))
    files = list(chain(fill, search, map(list.clear, [heap])))
    _found.update({id(file): file for file in files if _is_output(file)})


def before_fork() -> list[Position]:
    """Flush the outputs, and return the positions in the read-only files, which this process may go on reading."""
    for file in _still_open():
        with suppress(OSError, ValueError):
            if _raw_of(file):
                file.flush()
    try:
        descriptors = [fd for fd in map(int, os.listdir("/dev/fd")) if fd > 2]
    except OSError:
        return []
    return [position for fd in descriptors if (position := _position_in(fd))]


def after_fork(positions: list[Position]) -> None:
    """Call in the child."""
    for position in positions:
        # Another thread may have closed the file just before the fork.
        if (now := _position_in(position.fd)) and now.inode == position.inode:
            _reopen(position)
    # A text file comes after its buffer, whose lock it needs.
    outputs[:] = sorted(_still_open(), key=lambda file: type(file) is io.TextIOWrapper)
    for file in outputs:
        if (raw := _raw_of(file)) is None:
            _warn_at_use(file, ["write"], _COMPRESSED)
            continue
        _empty_buffer(file, raw)
        if raw.readable():
            _warn_at_use(raw, ["read", "readall", "readinto", "write"], _SHARED_POSITION)


def flush() -> None:
    """Call in a child, after each job and before it exits."""
    for file in outputs:
        try:
            with suppress(ValueError):  # A job has closed it.
                if _raw_of(file):
                    file.flush()
        except OSError as error:
            _warnings[_path_of(file.fileno())] = f"Could not write a job's output to this file: {error.strerror}."
    while _warnings:
        path, why = _warnings.popitem()
        log.event("warning", "fork_unsafe", file=path, why=why)


def _still_open() -> list[Any]:
    return [file for reference in _found.valuerefs() if _is_output(file := reference())]


def _compressor_classes() -> Iterator[type]:
    for name in _COMPRESSORS:
        members = vars(sys.modules[name]).values() if name in sys.modules else ()
        yield from (one for one in members if isinstance(one, type) and issubclass(one, io.BufferedIOBase))


def _raw_of(file: Any) -> io.FileIO | None:
    """Return the unbuffered file below this one, or None if something other than a buffer is between them."""
    buffer = file.buffer if type(file) is io.TextIOWrapper else file
    return buffer.raw if type(buffer) in _BUFFERS and type(buffer.raw) is io.FileIO else None


def _is_output(file: Any) -> bool:
    with suppress(OSError, ValueError, AttributeError):
        if _raw_of(file) or type(getattr(file, "buffer", file)).__module__ in _COMPRESSORS:
            return bool(file.writable()) and file.fileno() > 2 and stat.S_ISREG(os.fstat(file.fileno()).st_mode)
    return False


def _empty_buffer(file: Any, raw: Any) -> None:
    """Drop what another thread has written since the parent's flush, and replace the lock that it may have held."""
    if type(file) in _BUFFERS:
        file.__init__(raw, io.DEFAULT_BUFFER_SIZE if raw.readable() else BUFFER_BYTES)
    else:
        raw.write = len
        file.flush()
        del raw.write


def _warn_at_use(file: Any, methods: list[str], why: str) -> None:
    """Warn only if this process uses the file, because it is often meant for the parent alone."""

    def wrap(method: str) -> None:
        def use(*args: object) -> object:
            _warnings[_path_of(file.fileno())] = why
            for name in methods:
                vars(file).pop(name, None)
            return getattr(file, method)(*args)

        setattr(file, method, use)

    for method in methods:
        wrap(method)


def _position_in(fd: int) -> Position | None:
    """Return None unless this is a regular file that is open only for reading."""
    with suppress(OSError):
        if stat.S_ISREG((status := os.fstat(fd)).st_mode) and not fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE:
            return Position(fd, status.st_ino, os.lseek(fd, 0, os.SEEK_CUR))
    return None


def _reopen(position: Position) -> None:
    fd = position.fd
    try:
        # On Linux, this also opens a file that was deleted or replaced.
        path = f"/proc/self/fd/{fd}" if sys.platform == "linux" else _path_of(fd)
        with open(os.open(path, fcntl.fcntl(fd, fcntl.F_GETFL) & ~os.O_NOFOLLOW), "rb", buffering=0) as own:
            if not os.path.sameopenfile(own.fileno(), fd):
                raise FileNotFoundError(0, "it has been replaced")
            own.seek(position.offset)
            os.dup2(own.fileno(), fd, inheritable=os.get_inheritable(fd))
    except OSError as error:
        why = f"Workers share one position in this file, because they cannot open it again ({error.strerror})."
        log.event("warning", "fork_unsafe", file=_path_of(fd), why=f"{why} Jobs that read it may get wrong data.")


def _path_of(fd: int) -> str:
    with suppress(OSError, AttributeError):
        if sys.platform == "darwin":
            return os.fsdecode(fcntl.fcntl(fd, fcntl.F_GETPATH, bytes(1024)).rstrip(b"\0"))
        return os.readlink(f"/proc/self/fd/{fd}")
    return f"/dev/fd/{fd}"
