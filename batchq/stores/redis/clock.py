"""Estimates a server's time from this host's, so that a call can say when it was made without a round trip."""

import math
import time
from collections.abc import Callable

#: How long a measured offset is used.
_VALID_US = 10_000_000
#: A measurement that took longer is repeated once, because it probably included connecting. If this host's clock moves
#: by as much against the monotonic clock, it has been set.
_TOLERANCE_US = 20_000


class ServerClock:
    """The clock of one server. All times are in microseconds."""

    def __init__(self) -> None:
        self._offset_us = 0
        #: This host's wall clock and monotonic clock at the last measurement.
        self._measured_at = (0, 0)

    def at(self, host_us: int, read: Callable[[], int]) -> int:
        """Convert a reading of this host's clock that was just taken. `read` asks the server for its time."""
        wall_us, monotonic_us = self._measured_at
        elapsed_us = time.monotonic_ns() // 1000 - monotonic_us
        is_outdated = elapsed_us > _VALID_US or abs(host_us - wall_us - elapsed_us) > _TOLERANCE_US
        if is_outdated and self._measure(read) > _TOLERANCE_US:
            self._measure(read)
        return host_us + self._offset_us

    def _measure(self, read: Callable[[], int]) -> int:
        """Update the offset, and return how long that took."""
        before_us, server_us, after_us = time.time_ns() // 1000, read(), time.time_ns() // 1000
        # Keep an offset that explains the reading, so that a slow reply is not mistaken for clock skew. Otherwise take
        # the largest one, which never makes a delay end early. It is in whole milliseconds, so that calls within one
        # millisecond get the same time and keep their order.
        if not before_us - 1000 <= server_us - self._offset_us <= after_us:
            self._offset_us = math.ceil((server_us - before_us) / 1000) * 1000
        self._measured_at = (after_us, time.monotonic_ns() // 1000)
        return after_us - before_us
