"""Kills the largest worker before the kernel kills the whole container for lack of memory."""

import os

import psutil

from batchq import log
from batchq.core.util.clock import monotonic
from batchq.master.child import Child, run_keys
from batchq.master.pool import Pool
from batchq.master.tasks.base import Task
from batchq.stores.recovery import Death
from batchq.system.memory import ContainerMemory, ProcessMemory

#: The master acts when this share of the limit is left, or this many bytes if that is less.
RESERVE_SHARE, MAX_RESERVE_BYTES = 0.05, 128 << 20
#: The next check comes before workers that allocate at this speed would reach the reserve.
GROWTH_BYTES_PER_S = 2 << 30
MIN_CHECK_S, MAX_CHECK_S = 0.01, 0.25


class MemoryWatch(Task):
    """The limit is read for each check, because a pod can be resized while it runs."""

    def __init__(self, pool: Pool, memory: ContainerMemory) -> None:
        self._pool = pool
        self._memory = memory
        self._check_at = 0.0

    def due_at(self) -> float:
        return self._check_at

    def run(self) -> None:
        if monotonic() >= self._check_at:
            wait_s = self._check()
            self._check_at = monotonic() + max(MIN_CHECK_S, min(MAX_CHECK_S, wait_s))

    def _check(self) -> float:
        """Return the time until the next check."""
        if (limit := self._memory.limit_bytes()) is None or not self._pool:
            return MAX_CHECK_S
        used, reserve = self._memory.used_bytes(), min(limit * RESERVE_SHARE, MAX_RESERVE_BYTES)
        # A killed worker's memory is free only once it has exited.
        if used < limit - reserve or any(child.killed_for for child in self._pool):
            return (limit - reserve - used) / GROWTH_BYTES_PER_S
        master = ProcessMemory.of(os.getpid())
        size, largest = max(((_growth_of(child, master), child) for child in self._pool), key=lambda pair: pair[0])
        if size < reserve:
            # Something else fills the container, and replacing a worker would only interrupt its jobs.
            return MAX_CHECK_S
        text = (
            f"killed: the container was running out of memory ({used >> 20} of {limit >> 20} MiB), "
            f"and this worker was the largest ({size >> 20} MiB of its own)"
        )
        log.event("error", "killed", worker=largest.slot.worker, why=text, **run_keys(largest.runs()))
        largest.kill(Death("crashed", text))
        return MIN_CHECK_S


def _growth_of(child: Child, master: ProcessMemory) -> int:
    """Return the memory that a worker and the processes that its handlers started have added to the container."""
    try:
        subprocesses = psutil.Process(child.pid).children(recursive=True)
    except psutil.Error:
        return 0
    sizes = [ProcessMemory.of(child.pid), *(ProcessMemory.of(process.pid) for process in subprocesses)]
    # A worker's pages stop being private when a handler forks.
    return max(sum(size.private for size in sizes), sum(size.share for size in sizes) - master.share)
