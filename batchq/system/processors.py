"""How long a process stood ready while others had the processors."""

from __future__ import annotations

import os

#: Smaller batches go by the clock: little stands behind their jobs, and too few share what the looks cost.
_WORTH_JOBS = 8


class RunDelay:
    """For run times of the main thread. What had to wait for a processor looks long by the clock, though nobody could
    have begun sooner what stands behind it.

    Linux counts that wait as the run delay (Documentation/scheduler/sched-stats.rst). Elsewhere, and where a sandbox
    hides it, the clock alone is what there is.
    """

    def __init__(self) -> None:
        self._is_worth = False
        #: The delay so far when the batch began, and when a run of it was last looked at.
        self._batch = self._run = 0
        try:
            self._file = os.open("/proc/self/schedstat", os.O_RDONLY | os.O_CLOEXEC)
        except OSError:
            self._file = -1

    def _ns(self) -> int:
        """Since the thread began; 0 where it is not looked at."""
        if self._file < 0 or not self._is_worth:
            return 0
        try:
            return int(os.pread(self._file, 64, 0).split()[1])
        except (OSError, IndexError, ValueError):
            # A handler may have closed it.
            self._file = -1
            return 0

    def begin_batch(self, jobs: int) -> None:
        self._is_worth = jobs >= _WORTH_JOBS
        self._batch = self._run = self._ns()

    def off_batch(self, took_ms: float) -> float:
        """A time since the batch began, without the delay."""
        return _less(took_ms, self._ns() - self._batch)

    def off_run(self, took_ms: float) -> float:
        """The time of a run that has just ended, without the delay. Those that are not looked at leave theirs to the
        next that is."""
        before, self._run = self._run, self._ns()
        return _less(took_ms, self._run - before)


def _less(took_ms: float, delay_ns: int) -> float:
    return max(0.0, took_ms - max(0, delay_ns) / 1e6)
