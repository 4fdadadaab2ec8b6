"""Log the Python stacks of workers on request, even if a handler is blocked in C or on a lock.

The master sends a request through a pipe, and a thread of the worker writes the stacks to a file that the master holds.
That thread has the GIL, so no stack changes meanwhile. Only if a handler never releases the GIL does the master send a
signal for faulthandler. That is the last resort, because reading the stacks of running threads can crash the worker.

The same pipe carries requests to `worker.sampler`, which finds the places of long jobs. The signal replaces a sample
only for a worker that is about to be killed.
"""

import faulthandler
import fcntl
import os
import re
import signal
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf

from batchq import log
from batchq.core.util.clock import monotonic
from batchq.master.child import Child, is_stopped, run_keys, signal_one
from batchq.master.pool import Pool
from batchq.master.tasks.base import Task
from batchq.system.files import unnamed_file
from batchq.worker import sampler, wakeups
from batchq.worker.frames import Call, module_at

#: Handled by faulthandler, without the interpreter.
STACKS_SIGNAL = signal.SIGUSR2

#: A worker that has not answered after this long is sent the signal.
STUCK_S = 1.0
#: The master gives up after this long.
WAIT_S = 2.0
#: The interval between checks for an answer.
CHECK_S = 0.05
#: Follows a complete dump. The signal handler cannot write it, so its dump is complete when it stops growing.
_END = b"\0"
_REQUEST = b"?"

_THREAD = re.compile(r"(?:Current thread|Thread) (0x[0-9a-f]+).*:")
_CALL = re.compile(r'  File "(.*)", line (\d+) in (.*)')
#: The main thread is dumped last. Its outermost calls are in this file, unless its stack is cut.
_LAST_CALLS = re.compile(r"batchq/master/spawn\.py\"|\.\.\.\n\Z")
#: The thread that answers, and the sampler.
_OWN = re.compile(r"_answer [^<]*\bstacks\.py:|.*\b_run [^<]*\bbatchq/worker/sampler\.py:")


def new_file() -> int:
    """Create a worker's file, before the fork."""
    fd = unnamed_file("stacks")
    # With O_APPEND, writes start at the beginning again after the file is truncated.
    fcntl.fcntl(fd, fcntl.F_SETFL, fcntl.fcntl(fd, fcntl.F_GETFL) | os.O_APPEND)
    return fd


def listen(fd: int, requests: int) -> None:
    """Start answering requests. The worker calls this with signals blocked."""
    faulthandler.register(STACKS_SIGNAL, file=fd, all_threads=True)
    threading.Thread(target=_answer, args=(fd, requests), name="batchq-stacks", daemon=True).start()


def _answer(fd: int, requests: int) -> None:
    while received := os.read(requests, 4096):
        if wakeups.REQUEST in received:
            wakeups.deliver()
        if sampler.REQUEST in received:
            sampler.request_sample()
        if _REQUEST in received:
            faulthandler.dump_traceback(file=fd, all_threads=True)
            os.write(fd, _END)


@dataclass(slots=True)
class _Asked:
    """A worker that has not answered yet."""

    level: log.Level
    at: float = field(default_factory=monotonic)
    #: The size of its file at the last check.
    size: int = 0
    signalled: bool = False


class Dumps(Task):
    """Requests stacks from workers, and logs them when they are complete."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self._check_at = 0.0
        self._asked: dict[int, _Asked] = {}

    def request(self, children: Iterable[Child], level: log.Level = "info") -> None:
        """Ask these workers for their stacks. A repeated request does not extend a worker's time to answer."""
        self._check_at = monotonic() + CHECK_S if not self._asked else self._check_at
        for child in children:
            if child.pid not in self._asked:
                os.ftruncate(child.stacks_fd, 0)
                self._asked[child.pid] = _Asked(level)
            # A full pipe already holds a request. If nobody reads the pipe, the signal follows.
            with suppress(OSError):
                os.write(child.requests_fd, _REQUEST)

    def due_at(self) -> float:
        return self._check_at if self._asked else inf

    def run(self) -> None:
        now = monotonic()
        if now < self.due_at():
            return
        for pid, asked in list(self._asked.items()):
            child = self._pool.children.get(pid)
            if child is None or self._is_answered(child, asked, now - asked.at):
                del self._asked[pid]
        self._check_at = now + CHECK_S

    def _is_answered(self, child: Child, asked: _Asked, waited_s: float) -> bool:
        """Log the stacks if they are complete. Returns False while the master should keep waiting."""
        before, asked.size = asked.size, os.fstat(child.stacks_fd).st_size
        is_complete = asked.size and os.pread(child.stacks_fd, 1, asked.size - 1) == _END
        has_stalled = asked.size and asked.size == before and waited_s >= STUCK_S
        if is_complete or has_stalled:
            _log_stacks(child, asked.level)
            return True
        if waited_s < STUCK_S:
            return False
        stopped = is_stopped(child.pid)
        if waited_s >= WAIT_S:
            why = "it is stopped" if stopped else "it does not answer"
            log.event("warning", "no_stack", pid=child.pid, worker=child.slot.worker, why=why)
            return True
        if not asked.signalled and not asked.size and not stopped:
            asked.signalled = True
            signal_one(child.pid, STACKS_SIGNAL)
        return False


def record_last_places(child: Child) -> None:
    """Find out where the jobs are of a worker that is about to be killed."""
    if child.wait_for_sample() or is_stopped(child.pid):
        return
    os.ftruncate(child.stacks_fd, 0)
    signal_one(child.pid, STACKS_SIGNAL)
    deadline = monotonic() + STUCK_S
    while not _LAST_CALLS.search(text := _dump_of(child)) and monotonic() < deadline:
        time.sleep(0.001)
    child.last_stacks = {int(thread, 16): calls for thread, calls in _parse(text).items()}


def _dump_of(child: Child) -> str:
    return os.pread(child.stacks_fd, 1 << 20, 0).partition(_END)[0].decode(errors="replace")


def _log_stacks(child: Child, level: log.Level) -> None:
    for thread, calls in threads_of(_dump_of(child)):
        if _OWN.match(calls):
            continue
        log.event(
            level,
            "stack",
            pid=child.pid,
            worker=child.slot.worker,
            **run_keys(child.runs()),
            thread=thread,
            calls=calls,
        )


def threads_of(text: str) -> Iterator[tuple[str, str]]:
    """Yield each thread in faulthandler's output, with its calls from the innermost."""
    for thread, calls in _parse(text).items():
        yield thread, " < ".join(f"{call.function} {call.path}:{call.line}" for call in calls)


def _parse(text: str) -> dict[str, list[Call]]:
    threads: dict[str, list[Call]] = {}
    calls: list[Call] = []
    for line in text.splitlines():
        if match := _THREAD.match(line):
            calls = threads[match[1]] = []
        elif match := _CALL.match(line):
            # faulthandler escapes all characters that are not ASCII.
            path, function = (part.encode().decode("unicode_escape", "replace") for part in match.group(1, 3))
            calls.append(Call(function, path, int(match[2]), module_at(path)))
    return threads
