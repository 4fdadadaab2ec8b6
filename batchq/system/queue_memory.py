"""The memory in which workers keep their order of queues. The master maps it before it forks them.

The arrays are in the order of the pool's queues. A reloaded master maps new memory, because its queues may differ.
"""

import mmap
from typing import NamedTuple


class Positions:
    """The state of one worker's `QueueOrder`, which its replacement inherits."""

    def __init__(self, queues: int) -> None:
        self.of_queues = _shared_floats(queues)
        #: The position that the last queue had before its claim.
        self.current = _shared_floats(1)


class LineTimes:
    """The state of a pool's `QueueLine`. Times are on the monotonic clock, and 0 means that there is none."""

    def __init__(self, queues: int) -> None:
        self.waiting_since = _shared_floats(queues)
        self.ignored_until = _shared_floats(queues)
        self.checked_at = _shared_floats(1)


class OrderMemory(NamedTuple):
    positions: Positions
    line: LineTimes


def _shared_floats(count: int) -> memoryview[float]:
    return memoryview(mmap.mmap(-1, 8 * count)).cast("d")
