"""What the workers of a pool know together: which queues have work, and since when each has waited for a worker."""

from collections.abc import Collection, Iterable, Mapping
from itertools import compress
from math import inf

from batchq.system.queue_memory import LineTimes


class QueueLine:
    """A queue joins the line when a check finds work in it, and leaves when a check or a claim finds none.

    The line is only a hint, so it has no lock that a killed worker could keep. A wrong entry costs one empty claim, and
    the next check adds a missing one. Idle workers do not depend on it, because they wait for notifications.
    """

    def __init__(self, ranks: Mapping[str, int], times: LineTimes) -> None:
        self._ranks = ranks
        self._times = times

    @property
    def checked_at(self) -> float:
        """The time of the last check by any worker."""
        return self._times.checked_at[0]

    def waiting(self) -> set[str]:
        return set(compress(self._ranks, self._times.waiting_since))

    def waiting_since(self, queue: str) -> float:
        """Return when a queue joined the line. A queue that is not in the line comes after all that are."""
        return self._times.waiting_since[self._ranks[queue]] or inf

    def move_to_back(self, queue: str, now: float) -> None:
        self._times.waiting_since[self._ranks[queue]] = now

    def remove(self, queue: str) -> None:
        self._times.waiting_since[self._ranks[queue]] = 0.0

    def ignore(self, queue: str, until: float) -> None:
        """Keep checks from adding a queue whose work cannot be claimed, such as a paused one."""
        self._times.ignored_until[self._ranks[queue]] = until

    def record_check(self, asked: Iterable[str], found: Collection[str], now: float) -> None:
        """Update the line after a check for work. A queue that still has work keeps its place."""
        waiting = self.waiting()
        for queue in waiting.intersection(asked).difference(found):
            self.remove(queue)
        for queue in found:
            if queue not in waiting and now >= self._times.ignored_until[self._ranks[queue]]:
                self.move_to_back(queue, now)
        self._times.checked_at[0] = now
