"""How long a job that needs other code has been parked. Each parking's error entry passes that on to the next."""

from typing import NamedTuple

from batchq.core.util.json import orjson

#: A job is parked at least this many times, however short `unknown_grace` is.
PARKS = 5
#: A worker's parked jobs return no closer together than this, so that they leave time for the others.
GAP_MS = 2
#: The jobs that a worker can park at once without a longer delay, and the most that is added to one.
FREE_JOBS, MAX_ADDED_MS = 1000, 600_000


class Spacing:
    """Spreads the return of one worker's parked jobs. A flood of them would otherwise come due together."""

    def __init__(self) -> None:
        self._busy_until_ms = 0

    def added_ms(self, now_ms: int) -> int:
        """Return what to add to the delay of the job that is parked now."""
        backlog_ms = min(max(0, self._busy_until_ms - now_ms), MAX_ADDED_MS) + GAP_MS
        self._busy_until_ms = now_ms + backlog_ms
        return max(0, backlog_ms - FREE_JOBS * GAP_MS)


class Parking(NamedTuple):
    """The time of a job's first parking, and the number of its parkings before the current one."""

    first_ms: int
    earlier: int

    @classmethod
    def read(cls, last_error: bytes, *, ready_ms: int, now_ms: int) -> Parking:
        """Continue the parkings in a job's newest error entry, unless it has since failed, died or been suspended."""
        # The store's clock may be ahead of this one.
        first = cls(max(now_ms, ready_ms), 0)
        try:
            entry = orjson.loads(last_error)
        except ValueError:
            return first
        match entry:
            case {"parked_ms": int(first_ms), "parkings": int(earlier)} if first_ms >= ready_ms and earlier > 0:
                return cls(first_ms, earlier)
        return first

    def is_overdue(self, now_ms: int, grace_ms: int) -> bool:
        return self.earlier >= PARKS and now_ms - self.first_ms > grace_ms

    def added_to(self, entry: bytes) -> bytes:
        return orjson.dumps(orjson.loads(entry) | {"parked_ms": self.first_ms, "parkings": self.earlier + 1})
