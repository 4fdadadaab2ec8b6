"""Report workers that do not finish booting. They are left running, because they may only be slow."""

from __future__ import annotations

from batchq import log
from batchq.core.clock import SYSTEM
from batchq.errors import BatchqError
from batchq.master.pool import Pool
from batchq.master.stacks import Dumps


class BootWatch:
    def __init__(self, pool: Pool, dumps: Dumps, timeout_ms: int) -> None:
        self._pool = pool
        self._dumps = dumps
        self._timeout_s = timeout_ms / 1000
        self._store_failed_at = 0.0

    def look(self, *, store_works: bool) -> None:
        """Log each overdue worker once, with its stacks. Time spent waiting for the store does not count."""
        now = SYSTEM.monotonic()
        if not store_works:
            self._store_failed_at = now
        for child in self._pool:
            was_overdue = child.boot_overdue
            child.boot_overdue = not child.is_up and 0 < self._timeout_s < now - max(child.born, self._store_failed_at)
            if child.boot_overdue and child.retiring:
                self._pool.kill(child, "replaced before it finished booting")
            elif child.boot_overdue and not was_overdue:
                log.event("error", "boot_timed_out", pid=child.pid, why=self._explain(child.pid))
                self._dumps.ask([child])

    def check(self) -> None:
        """Raise BatchqError if a worker is overdue."""
        for child in self._pool:
            if child.boot_overdue and not child.is_up:
                raise BatchqError(self._explain(child.pid))

    def _explain(self, pid: int) -> str:
        return (
            f"Worker {pid} has not finished booting after {self._timeout_s:g} s. "
            "Check the app's imports and on_worker_start hooks, or raise --boot-timeout."
        )
