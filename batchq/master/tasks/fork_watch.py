"""Reports a job that seems to wait for a thread that did not survive the fork. It needs Linux, and ends no job."""

from math import inf
from pathlib import Path

from batchq import log
from batchq.core.util.clock import monotonic
from batchq.master import fork_safety
from batchq.master.child import run_keys
from batchq.master.pool import Pool
from batchq.master.tasks.base import Task
from batchq.master.tasks.stacks import Dumps

#: A job is reported if two consecutive checks find it in the same wait.
CHECK_S = 10.0
#: The thread that answers requests for stacks reads a pipe, and the helper and the sampler wait with a timeout.
_OWN_THREADS = 3
_FUTEX_PRIVATE_FLAG = 128


class ForkWatch(Task):
    """Logs the remedy and the stacks, once for each handler."""

    def __init__(self, pool: Pool, dumps: Dumps, *, has_caller: bool) -> None:
        self._pool = pool
        self._dumps = dumps
        self._remedy = fork_safety.REMEDY_IN_PROGRAM if has_caller else fork_safety.REMEDY_AT_START
        self._check_at = monotonic() + CHECK_S
        self._waits: set[tuple[int, str]] = set()
        self._reported: set[str] = set()

    def due_at(self) -> float:
        return self._check_at if self._waits else inf

    def run(self) -> None:
        if monotonic() < self._check_at:
            return
        self._check_at = monotonic() + CHECK_S
        before, self._waits = self._waits, set()
        if not fork_safety.has_lost_threads():
            return
        for child in self._pool:
            runs = child.runs()
            handler = runs[0].handler if runs else "start hooks"
            is_idle = child.is_up and not runs
            if handler in self._reported or is_idle:
                continue
            if not (counters := _if_deadlocked(child.pid)):
                continue
            self._waits.add((child.pid, counters))
            if (child.pid, counters) in before:
                self._reported.add(handler)
                why = f"This worker seems to wait for a thread that did not survive the fork. If so, {self._remedy}."
                log.event("warning", "fork_hang", pid=child.pid, **run_keys(runs), why=why)
                self._dumps.request([child], level="warning")


def _if_deadlocked(pid: int) -> str | None:
    """Return the main thread's CPU counters if it and all of the application's threads wait for another thread."""
    process = Path(f"/proc/{pid}")
    try:
        if not _waits_for_thread(process):
            return None
        if sum(not _waits_for_thread(task) for task in (process / "task").iterdir()) > _OWN_THREADS:
            return None
        return (process / "schedstat").read_text()
    except OSError, ValueError:
        return None


def _waits_for_thread(task: Path) -> bool:
    """Return whether it waits, without a timeout, for a lock that no other process can release."""
    if "futex" not in (task / "wchan").read_text():
        return False
    _, _, operation, _, timeout, *_ = (task / "syscall").read_text().split()
    return timeout == "0x0" and bool(int(operation, 16) & _FUTEX_PRIVATE_FLAG)
