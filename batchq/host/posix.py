"""The operations of `batchq.host` on Linux and macOS."""

import fcntl
import os
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import mmap
    from threading import Thread


def open_file(path: str, flags: int, mode: int = 0o600, *, dir_fd: int | None = None) -> int:
    """Open a file for binary data, and return its descriptor. A symbolic link raises OSError."""
    return os.open(path, flags | os.O_NOFOLLOW, mode, dir_fd=dir_fd)


def open_private(path: str, flags: int) -> int:
    """Like `open_file`, and keep the file from other users even if it already exists."""
    fd = open_file(path, flags)
    try:
        os.fchmod(fd, 0o600)
    except OSError:
        os.close(fd)
        raise
    return fd


def open_without_waiting(path: str, flags: int) -> int:
    """Like `open_file`, but do not wait for the other end of a named pipe. Writes do wait for its reader."""
    fd = open_file(path, flags | os.O_NONBLOCK)
    if flags & os.O_WRONLY:
        os.set_blocking(fd, True)
    return fd


def read_at(fd: int, size: int, offset: int) -> bytes:
    """Read up to `size` bytes, and leave the file's position as it is."""
    return os.pread(fd, size, offset)


def write_at(fd: int, data: bytes, offset: int) -> int:
    """Return the number of bytes written, and leave the file's position as it is."""
    return os.pwrite(fd, data, offset)


def map_file(fd: int) -> mmap.mmap | bytearray:
    """Return a file's content, which stays readable after the file has been replaced. A bytearray is a copy."""
    import mmap

    return mmap.mmap(fd, 0, access=mmap.ACCESS_READ)


def replace(source: str, target: str, *, dir_fd: int | None = None) -> None:
    """Rename a file, even if the target exists. The caller must have closed both."""
    os.replace(source, target, src_dir_fd=dir_fd, dst_dir_fd=dir_fd)


def remove(path: str) -> None:
    """Delete a file, which the caller must have closed."""
    os.unlink(path)


def touch(fd: int, path: str) -> None:
    """Set the modification time of an open file to now."""
    os.utime(fd)


def lock(fd: int) -> None:
    """Lock an empty file until `close_lock`, or until the process ends. Raises OSError if it is already locked."""
    fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)


def close_lock(fd: int) -> None:
    """Release the lock, and close its file."""
    os.close(fd)


def is_locked(fd: int) -> bool:
    """Return whether the file is locked through another descriptor. Close this one at once afterwards."""
    try:
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError:
        return True
    return False


def host_name() -> str:
    return os.uname().nodename


def user_name() -> str:
    import getpass

    try:
        return getpass.getuser()
    except KeyError, OSError:
        return str(os.getuid())


def start_thread(thread: Thread) -> None:
    """Start a thread that leaves a worker's signals to the main thread."""
    import signal

    # The thread inherits this mask.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    try:
        signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGCONT, signal.SIGUSR1, signal.SIGTERM))
        thread.start()
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
