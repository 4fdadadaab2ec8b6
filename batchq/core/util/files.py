"""Writes files so that they survive a power failure."""

import errno
import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial

from batchq.host import IS_WINDOWS, native

#: How a file system, usually a shared one, says that it lacks a kind of sync.
_UNSUPPORTED = (errno.EINVAL, errno.ENOTSUP, errno.ENOTTY)


@contextmanager
def naming_errors(path: str) -> Iterator[None]:
    """Add the path to an OSError that has none, such as that of a write to a full disk."""
    try:
        yield
    except OSError as error:
        if error.errno and error.filename is None:
            error.filename = path
        raise


def write_durably(
    path: str, parts: Iterable[bytes | memoryview], *, mode: int = 0o600, dir_fd: int | None = None, atomic: bool = True
) -> None:
    """Write a file, and sync it and its folder. With `atomic`, it is written as PATH.tmp and then renamed."""
    written = f"{path}.tmp" if atomic else path
    opener = partial(native.open_file, mode=mode, dir_fd=dir_fd)
    try:
        with naming_errors(path), open(written, "wb", opener=opener) as file:
            file.writelines(parts)
            file.flush()
            sync_file(file.fileno())
        if atomic:
            rename_durably(written, path, dir_fd=dir_fd)
            return
    except BaseException:
        with suppress(OSError):
            os.unlink(written, dir_fd=dir_fd)
        raise
    _sync_name(path, dir_fd)


def rename_durably(written: str, path: str, *, dir_fd: int | None = None) -> None:
    """Give a file that has been synced its final name, and sync that name."""
    native.replace(written, path, dir_fd=dir_fd)
    _sync_name(path, dir_fd)


def _sync_name(path: str, dir_fd: int | None) -> None:
    # Windows has no call that syncs a folder. There, a rename waits for the disk itself.
    if not IS_WINDOWS:
        sync_folder(os.path.dirname(path) or ".", dir_fd=dir_fd)


def sync_file(fd: int) -> None:
    """Flush a file to the disk. On macOS, fsync alone does not reach it."""
    if sys.platform == "darwin":
        import fcntl

        try:
            fcntl.fcntl(fd, fcntl.F_FULLFSYNC)
            return
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise
    os.fsync(fd)


def sync_folder(path: str, *, dir_fd: int | None = None) -> None:
    """Sync the names in a folder, if its file system can."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY, dir_fd=dir_fd)
    try:
        os.fsync(fd)
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            raise
    finally:
        os.close(fd)
