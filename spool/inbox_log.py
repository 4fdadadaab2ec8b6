"""The logs in inbox/recent: for each queue, the names of the files that batchq has added to new/.

A log tells other processes of a new file, so that they need not list new/ to find it. It is only a shortcut. It
is never synced and other programs do not write it, so each process still lists new/ when it starts, and now and then.
"""

import os
import re
from contextlib import suppress
from typing import NamedTuple

from batchq.spool.disk import fs
from batchq.spool.disk.layout import Layout

#: A log is deleted when it is this large, or has not been written for this long.
_MAX_BYTES, _MAX_IDLE_S = 16 << 20, 3600.0
#: More than the length of one line.
_TAIL_BYTES = 256
_NAME_TIME = re.compile(r"[0-9a-f]{16}(?=-)")


class Position(NamedTuple):
    """The end of a log at some time. The default stands for a log that does not exist."""

    inode: int | None = None
    size: int = 0


class InboxLogs:
    """Methods take the tag of a queue. A log that cannot be read counts as missing."""

    def __init__(self, layout: Layout) -> None:
        self._folder, self._new = layout.recent, layout.new

    def add(self, tag: str, name: str = "") -> None:
        """Record a file that is now in new/. Without a name, only record that the queue has waiting files again."""
        try:
            fs.make_dir(self._folder)
            fs.append(self._path(tag), f"{name}\n".encode())
        except OSError:
            # Readers notice that the log is gone, and list new/.
            with suppress(OSError):
                fs.remove(self._path(tag))

    def tags(self) -> list[str]:
        try:
            return fs.names(self._folder)
        except OSError:
            return []

    def end(self, tag: str) -> Position:
        try:
            fact = fs.facts(self._path(tag))
        except OSError:
            return Position()
        return Position(fact.st_ino, fact.st_size)

    def read(self, tag: str, start: Position) -> tuple[list[str], Position] | None:
        """Return the names after a position and the position after them, or None if the log was deleted since."""
        try:
            inode, size, data = fs.read_from(self._path(tag), start.size)
        except OSError:
            return None
        if start.inode not in (None, inode) or size < start.size:
            return None
        *lines, unfinished = data.split(b"\n")
        names = [os.fsdecode(line) for line in lines if line and b"/" not in line and b"\0" not in line]
        return names, Position(inode, start.size + len(data) - len(unfinished))

    def newest(self, tag: str, end: Position) -> list[str]:
        """Return the last few names. The first may be incomplete."""
        found = end.size and self.read(tag, end._replace(size=max(0, end.size - _TAIL_BYTES)))
        return found[0] if found else []

    def next_time_us(self, tag: str, now_us: int) -> int:
        """Return a time for a new name that sorts after the queue's waiting files, even if the clock went back."""
        for name in self.newest(tag, self.end(tag)):
            named_us = int(match[0], 16) if (match := _NAME_TIME.match(name)) else -1
            if named_us >= now_us and os.path.lexists(os.path.join(self._new, name)):
                now_us = named_us + 1
        return now_us

    def tidy(self, now_s: float) -> None:
        for path in map(self._path, self.tags()):
            with suppress(OSError):
                if fs.size_of(path) > _MAX_BYTES or fs.changed_s(path, now_s) < now_s - _MAX_IDLE_S:
                    fs.remove(path)

    def _path(self, tag: str) -> str:
        return f"{self._folder}/{tag}"
