"""Checks files in a thread, because a network mount that hangs must not keep the master from renewing leases."""

import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from batchq.core.util.clock import monotonic
from batchq.master.tasks.base import SLICE_S


@dataclass
class FileCheck:
    _name: str
    _check: Callable[[], None]
    _thread: threading.Thread | None = None
    _started_at: float = 0.0

    def start(self) -> float:
        """Start the check and wait briefly. If the previous one is still running, return its age in seconds instead."""
        if self._thread is not None and self._thread.is_alive():
            return monotonic() - self._started_at
        self._started_at = monotonic()
        self._thread = threading.Thread(target=self._check, name=self._name, daemon=True)
        # No thread can start while the host is at its limit of processes.
        with suppress(RuntimeError):
            self._thread.start()
            self._thread.join(SLICE_S)
        return 0.0
