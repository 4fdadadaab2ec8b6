"""Ends child processes when their parent dies, and reaps children that have exited.

Linux kills the child through PR_SET_PDEATHSIG. On other systems, or if a sandbox forbids that call, the child waits for
end of file on a pipe whose write end only the parent holds.
"""

import ctypes
import os
import signal
import sys
import threading
from collections.abc import Callable
from typing import NamedTuple

import psutil

_PR_SET_PDEATHSIG = 1
if sys.platform == "linux":
    # Resolved at import, so that it happens in the parent and not after a fork.
    _prctl = ctypes.CDLL(None, use_errno=True).prctl


def die_with(life_r: int, life_w: int, *, parent: int) -> None:
    """Make this child exit when its parent dies. `life_r` and `life_w` are the ends of the parent's pipe."""
    os.close(life_w)
    if die_with_parent(parent):
        os.close(life_r)
    else:
        threading.Thread(target=_watch, args=(life_r,), name="batchq-parent", daemon=True).start()


def die_with_parent(parent: int) -> bool:
    """Ask the kernel to kill this process when its parent dies, and return whether it will.

    This works on Linux, unless the call is forbidden. If the parent has already died, the process exits now.
    """
    is_set = sys.platform == "linux" and bool(_prctl(_PR_SET_PDEATHSIG, signal.SIGKILL) == 0)
    # The parent may have died before the call above.
    if os.getppid() != parent:
        os._exit(70)
    return is_set


def start_time_of(pid: int) -> int:
    """Return a process's start time in a system-specific unit, or 0 if it does not exist or is a zombie.

    The pid and start time together identify a process until the next boot.
    """
    if sys.platform == "linux":
        try:
            with open(f"/proc/{pid}/stat", "rb", buffering=0) as file:
                # The name, in parentheses, may hold anything.
                fields = file.read().rpartition(b")")[2].split()
        except OSError:
            return 0
        return 0 if fields[0] in (b"Z", b"X") else int(fields[19])
    try:
        process = psutil.Process(pid)
        return 0 if process.status() == psutil.STATUS_ZOMBIE else int(process.create_time() * 1e6)
    except psutil.Error:
        return 0


def _watch(life_r: int) -> None:
    # Leave SIGCONT to the main thread, which handles it.
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGCONT})
    while os.read(life_r, 1):
        pass
    os._exit(70)


class Ended(NamedTuple):
    """A child that has ended."""

    pid: int
    #: As returned by `os.waitstatus_to_exitcode`.
    code: int
    #: The peak resident memory of the child and the descendants that it waited for, in bytes.
    peak_bytes: int


def reap_child(before: Callable[[int], None]) -> Ended | None:
    """Reap and return one child that has exited, or return None.

    `before(pid)` is called while the child is still a zombie, so its pid and process group id cannot have been reused.
    """
    try:
        found = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        if found is None:
            return None
        before(found.si_pid)
        pid, status, usage = os.wait4(found.si_pid, 0)
        # Linux counts KiB, macOS bytes.
        peak = usage.ru_maxrss * (1 if sys.platform == "darwin" else 1024)
        return Ended(pid, os.waitstatus_to_exitcode(status), peak)
    except ChildProcessError:
        return None
