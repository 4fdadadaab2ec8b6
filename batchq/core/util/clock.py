"""The clock that stores use, which tests can replace. Stored times are whole milliseconds since the epoch."""

import time
from typing import Protocol


class Clock(Protocol):
    """Provides the wall clock for stored times, and the monotonic clock for waits."""

    def now_us(self) -> int: ...

    def monotonic(self) -> float: ...


class SystemClock:
    """The clocks of this machine."""

    def now_us(self) -> int:
        return time.time_ns() // 1000

    def monotonic(self) -> float:
        return time.monotonic()


class ManualClock:
    """A clock for tests that only moves when it is advanced."""

    def __init__(self, now_ms: int = 1_767_225_600_000) -> None:
        self._us = now_ms * 1000
        self._mono = 1000.0

    def now_us(self) -> int:
        return self._us

    def monotonic(self) -> float:
        return self._mono

    def advance(self, ms: float) -> None:
        """Advance both the wall clock and the monotonic clock."""
        self.jump(ms)
        self._mono += ms / 1000

    def jump(self, ms: float) -> None:
        """Move the wall clock forward or back, leaving the monotonic clock unchanged."""
        self._us += int(ms * 1000)


#: The latest due time in ms (7 September 2039). A score is fire_ms * 4096 + seq, and a double is exact up to 2^53.
MAX_FIRE_MS = 2**41 - 1

SYSTEM = SystemClock()

#: The monotonic clock in whole nanoseconds; all processes of a host share it.
monotonic_ns = time.monotonic_ns
#: The monotonic clock in seconds.
monotonic = time.monotonic


def wall_ms(then_ns: int) -> int:
    """Convert a monotonic time to wall clock milliseconds, using the current offset between the clocks."""
    return (time.time_ns() - time.monotonic_ns() + then_ns) // 1_000_000


def due_ms(now_us: int) -> int:
    """Return the latest due time that has been reached. Rounds down, so that no job runs early."""
    return now_us // 1000


def fire_ms(now_us: int, delay_ms: int) -> int:
    """Return the due time for a delay that starts now. Rounds up, so that no job runs early."""
    return -(-now_us // 1000) + delay_ms
