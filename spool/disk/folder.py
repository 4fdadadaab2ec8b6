"""Reads a directory of any size a few entries at a time."""

import math
from collections.abc import Callable, Iterable, Iterator

from batchq.core.util.clock import monotonic
from batchq.spool.disk import fs

#: A directory with up to this many entries is read whole whenever a question about it is asked.
SMALL = 64
#: Reading more entries than this is followed by a pause.
_MANY = 2000
#: A change that is this much later than another one has another modification time, on any file system.
_TIME_STEP_S = 2.0


def pause_after(entries: int) -> float:
    """Return the seconds to wait before reading these entries again, so that it takes a few percent of a CPU."""
    return entries * 50e-6 if entries > _MANY else 0.0


def may_have(names: Iterable[str], is_wanted: Callable[[str], bool]) -> bool:
    """Return whether a name is wanted, or there are too many to check them all."""
    return any(number == SMALL or is_wanted(name) for number, name in enumerate(names))


class Folder:
    """A directory that is read again and again.

    On ext4 a directory never shrinks, so an empty one that once had 200,000 files takes milliseconds to read. It is
    therefore not read again until its modification time changes.
    """

    def __init__(self, path: str) -> None:
        self.path = path
        self._changed_ns: int | None = None
        #: From this time on, every change gives the directory another modification time.
        self._settled_at = math.inf
        self._empty_ns: int | None = None

    def scan(self) -> Iterator[str]:
        """Yield the names in no particular order. One that is added meanwhile may be missed. Raises OSError."""
        changed_ns = fs.changed_ns(self.path)
        if changed_ns is None or changed_ns == self._empty_ns:
            return
        if changed_ns != self._changed_ns:
            self._settled_at, self._changed_ns = monotonic() + _TIME_STEP_S, changed_ns
        stays_empty = monotonic() >= self._settled_at
        for name in fs.scan(self.path):
            stays_empty = False
            yield name
        if stays_empty:
            self._empty_ns = changed_ns
