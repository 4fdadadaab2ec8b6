"""Non-blocking pipes for waking a process."""

import os
import select


def pipe() -> tuple[int, int]:
    """Create a pipe whose ends are non-blocking and closed on exec."""
    read, write = os.pipe()
    os.set_blocking(read, False)
    os.set_blocking(write, False)
    return read, write


def drain(fd: int) -> bytes:
    """Read and return up to 4096 waiting bytes from a non-blocking pipe."""
    try:
        return os.read(fd, 4096)
    except BlockingIOError:
        return b""


def wait_for(*fds: int, seconds: float) -> list[int]:
    """Wait until a descriptor is readable, and return those that are. Return an empty list on a timeout.

    This uses poll, because select rejects descriptors from 1024 on, and an app may have many open files.
    """
    poll = select.poll()
    for fd in fds:
        poll.register(fd, select.POLLIN)
    return [fd for fd, _ in poll.poll(seconds * 1000)]
