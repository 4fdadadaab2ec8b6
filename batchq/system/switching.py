"""Lets one thread get the GIL promptly, unless that would slow the other threads down.

A running thread gives up the GIL only after the interpreter's switch interval, or at its next I/O. To a sampler that
waits for 5 ms, a loop that computes for 2 ms between two writes would seem to spend most of its time writing.

A short interval costs nothing while only one thread wants the GIL. If several do, they switch far more often, which
this module notices.
"""

from __future__ import annotations

import resource
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from batchq.core.util.clock import monotonic
from batchq.core.util.forks import Stage, on_fork

#: The interpreter's default switch interval, and the short one. An application that sets its own keeps it.
DEFAULT_S, SHORT_S = 0.005, 0.0002
#: With more threads, the short interval is not tried.
MAX_THREADS = 16
#: If it causes more context switches than this rate and this allowance, it is not used for REST_S.
MAX_SWITCHES_PER_S, ALLOWED_SWITCHES = 1500, 50
REST_S = 30.0


class PromptSwitching:
    def __init__(self) -> None:
        self._rest_until = 0.0
        on_fork(Stage.WORKER, in_child=_restore)

    @contextmanager
    def during_wait(self) -> Iterator[None]:
        began = monotonic()
        if began < self._rest_until or threading.active_count() > MAX_THREADS:
            yield
            return
        before = _switches()
        _replace(DEFAULT_S, SHORT_S)
        try:
            yield
        finally:
            _restore()
        if _switches() - before > ALLOWED_SWITCHES + MAX_SWITCHES_PER_S * (monotonic() - began):
            self._rest_until = monotonic() + REST_S


def _switches() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_nvcsw


def _restore() -> None:
    _replace(SHORT_S, DEFAULT_S)


def _replace(old_s: float, new_s: float) -> None:
    # The interpreter rounds down to microseconds.
    if abs(sys.getswitchinterval() - old_s) < 2e-6:
        sys.setswitchinterval(new_s)
