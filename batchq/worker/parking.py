"""How long a job that needs other code has been parked. Each parking's error entry passes that on to the next."""

from __future__ import annotations

from typing import NamedTuple

from batchq.core.util.json import orjson

#: A job is parked at least this many times, however short `unknown_grace` is.
PARKS = 5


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
