"""Runs a sync worker's event loop while the worker waits for jobs.

Jobs and hooks leave tasks behind, which may have to end a transaction or keep a connection alive. For example, asyncio
closes an abandoned async generator in a task of its own.
"""

from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from math import inf
from typing import TYPE_CHECKING

from batchq.core.handlers.registry import Registry
from batchq.core.settings.config import Settings
from batchq.core.util.clock import monotonic

if TYPE_CHECKING:
    import asyncio


@dataclass(slots=True)
class _Countdown:
    """Unlike a clock, this stands still while the process is suspended."""

    left_s: float


class IdleLoop:
    def __init__(self, registry: Registry, settings: Settings) -> None:
        specs = [spec for spec in map(registry.get, registry.names()) if spec.wraps_async]
        default_ms = settings.timeout_ms or inf
        longest_ms = max((spec.timeout_ms or default_ms for spec in specs), default=default_ms)
        #: A task may block an idle worker for as long as it could block a job.
        self._max_blocked_s = (longest_ms + settings.grace_ms) / 1000
        self._countdown: _Countdown | None = None

    def run(self, loop: asyncio.AbstractEventLoop, fds: Sequence[int], seconds: float) -> float:
        """Run the loop until a descriptor is readable, for at most `seconds`. Returns the time left to wait."""
        if loop.is_running():
            # The application runs it in a thread.
            return seconds
        deadline = monotonic() + seconds
        self._countdown = _Countdown(seconds + self._max_blocked_s)
        try:
            # The application may have closed the loop or a descriptor, or have left its own loop running.
            with suppress(OSError, RuntimeError):
                _run_until_readable(loop, fds, seconds)
        finally:
            self._countdown = None
        return max(0.0, deadline - monotonic())

    def is_blocked_after(self, passed_s: float) -> bool:
        """Count the time that another thread has waited, and return whether a task has blocked `run` for too long."""
        countdown = self._countdown
        if countdown is None:
            return False
        # The first interval began before the run did, so each one counts only from the next call.
        is_blocked = countdown.left_s < 0
        countdown.left_s -= passed_s
        return is_blocked


def _run_until_readable(loop: asyncio.AbstractEventLoop, fds: Sequence[int], seconds: float) -> None:
    woken = loop.create_future()

    # With uvloop, a second call of `loop.stop` would end the next job's run.
    def wake() -> None:
        if not woken.done():
            woken.set_result(None)

    with ExitStack() as stack:
        stack.callback(loop.call_later(seconds, wake).cancel)
        for fd in fds:
            loop.add_reader(fd, wake)
            stack.callback(loop.remove_reader, fd)
        loop.run_until_complete(woken)
