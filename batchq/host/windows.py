"""The operations of `batchq.host` on Windows. `posix` says what each one does."""

import ctypes
import errno
import getpass
import msvcrt
import os
import socket
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from ctypes import wintypes
from threading import Thread

assert sys.platform == "win32"


#: Virus scanners and indexers open each new file for a moment. These pauses add up to about two seconds.
_PAUSES_S = (0.001, 0.005, 0.02, 0.05, 0.1, 0.3, 0.5, 1.0)
_MOVEFILE_REPLACE_EXISTING = 0x1
_MOVEFILE_WRITE_THROUGH = 0x8

_move_file = ctypes.WinDLL("kernel32", use_last_error=True).MoveFileExW
_move_file.argtypes = (wintypes.LPCWSTR, wintypes.LPCWSTR, wintypes.DWORD)
_move_file.restype = wintypes.BOOL


def _retry_while_held[T](call: Callable[[], T], path: str) -> T:
    """Retry a call for a short time while it raises PermissionError.

    A file that another program holds causes the same error as a missing permission.
    """
    for pause_s in _PAUSES_S:
        with suppress(PermissionError):
            return call()
        time.sleep(pause_s)
    try:
        return call()
    except PermissionError as error:
        message = "Permission denied (if a program such as Excel has the file open, close it there)"
        raise PermissionError(errno.EACCES, message, path) from error


def open_file(path: str, flags: int, mode: int = 0o600, *, dir_fd: int | None = None) -> int:
    """Open a file, unless it is a symbolic link. A new file gets the access rules of its folder, whatever the mode."""
    if os.path.islink(path):
        raise OSError(errno.ELOOP, "Is a symbolic link", path)
    return _retry_while_held(lambda: os.open(path, flags | os.O_BINARY, mode, dir_fd=dir_fd), path)


def open_private(path: str, flags: int) -> int:
    """Open a file, which is only as private as its folder. The manual says so."""
    return open_file(path, flags)


def open_without_waiting(path: str, flags: int) -> int:
    """Open a file. Opening a named pipe never waits here, but fails if the pipe has no server."""
    return open_file(path, flags)


@contextmanager
def _at_offset(fd: int, offset: int) -> Iterator[None]:
    """Move the file's position to an offset, and restore it afterwards.

    No other thread may use the descriptor during the block.
    """
    position = os.lseek(fd, 0, os.SEEK_CUR)
    os.lseek(fd, offset, os.SEEK_SET)
    try:
        yield
    finally:
        os.lseek(fd, position, os.SEEK_SET)


def read_at(fd: int, size: int, offset: int) -> bytes:
    with _at_offset(fd, offset):
        return os.read(fd, size)


def write_at(fd: int, data: bytes, offset: int) -> int:
    with _at_offset(fd, offset):
        return os.write(fd, data)


def map_file(fd: int) -> bytearray:
    """Return a copy of a file's content, because a mapped file cannot be replaced."""
    content = bytearray()
    while block := read_at(fd, 1 << 20, len(content)):
        content += block
    return content


def replace(source: str, target: str, *, dir_fd: int | None = None) -> None:
    """Unlike `os.replace`, this waits for the disk, because the folder cannot be synced afterwards."""
    if dir_fd is not None:
        raise NotImplementedError("dir_fd is not available on Windows")

    def move() -> None:
        if not _move_file(source, target, _MOVEFILE_REPLACE_EXISTING | _MOVEFILE_WRITE_THROUGH):
            code = ctypes.get_last_error()
            raise OSError(None, ctypes.FormatError(code), target, code)

    _retry_while_held(move, target)


def remove(path: str) -> None:
    _retry_while_held(lambda: os.unlink(path), path)


def touch(fd: int, path: str) -> None:
    os.utime(path)


def lock(fd: int) -> None:
    """Lock the first byte, which nobody else can then read. In an empty file, it lies beyond the end."""
    msvcrt.locking(fd, msvcrt.LK_NBLCK, 1)


def close_lock(fd: int) -> None:
    """Release the lock, and close its file. Closing alone may release the lock only some time later."""
    try:
        msvcrt.locking(fd, msvcrt.LK_UNLCK, 1)
    finally:
        os.close(fd)


def is_locked(fd: int) -> bool:
    try:
        lock(fd)
    except OSError:
        return True
    msvcrt.locking(fd, msvcrt.LK_UNLCK, 1)
    return False


def host_name() -> str:
    return socket.gethostname()


def user_name() -> str:
    try:
        return getpass.getuser()
    except OSError:
        # The environment has no USERNAME.
        return "unknown"


def start_thread(thread: Thread) -> None:
    """Signals are not sent to threads here, so there is nothing to block."""
    thread.start()
