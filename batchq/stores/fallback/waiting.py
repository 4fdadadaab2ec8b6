"""Answers whether a queue has files in the inbox, without listing it for each call.

One file that is still there proves a yes. A no takes a listing, and then holds until the queue's log changes.
Other programs and earlier releases write no log, so each call also reads a few more directory entries: all of
them unless the inbox is large.
"""

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice

from batchq.spool.disk import fs
from batchq.spool.disk.folder import SMALL, Folder
from batchq.spool.disk.layout import Layout
from batchq.spool.inbox_backlog import read_tags
from batchq.spool.inbox_format import tag_in, tag_of
from batchq.spool.inbox_log import InboxLogs, Position

#: The most untagged files whose queues are remembered.
_MAX_READ = 2000


class WaitingFiles:
    """Considers the files in new/ and work/ for which `is_ours` is true. Threads may share it."""

    def __init__(self, layout: Layout, is_ours: Callable[[str], bool]) -> None:
        self._new, self._work = Folder(layout.new), Folder(layout.work)
        self._logs = InboxLogs(layout)
        self._is_ours = is_ours
        self._lock = threading.Lock()
        #: By tag, the path of a file that was waiting.
        self._found: dict[str, str] = {}
        #: By tag, the end of the log when no file was waiting.
        self._empty_at: dict[str, Position] = {}
        #: The tags of untagged files, by path and change time.
        self._read: dict[tuple[str, int], set[str]] = {}
        self._reads_left = 0
        self._patrol: Iterator[tuple[Folder, str]] | None = None

    def has_any(self, queue: str) -> bool:
        """Return whether a file of this queue is waiting, or may be. Raises OSError."""
        tag = tag_of(queue)
        with self._lock:
            if tag in self._found and fs.is_there(self._found[tag]):
                return True
            self._reads_left = SMALL
            end = self._logs.end(tag)
            if self._empty_at.get(tag) == end and tag not in self._found:
                self._continue_patrol()
                if tag not in self._found:
                    return False
            if path := self._search(tag, end):
                self._found[tag] = path
                return True
            self._found.pop(tag, None)
            self._empty_at[tag] = end
            return False

    def _search(self, tag: str, end: Position) -> str | None:
        for name in reversed(self._logs.newest(tag, end)):
            if self._is_ours(name) and fs.is_there(path := os.path.join(self._new.path, name)):
                return path
        # A queue's last files are in work/. It is read again so that a file that is moved meanwhile is not missed.
        for folder, name in self._entries(self._work, self._new, self._work):
            tags = self._tags(folder, name)
            if (tags is None or tag in tags) and fs.is_there(path := os.path.join(folder.path, name)):
                return path
        return None

    def _continue_patrol(self) -> None:
        """Read the next few directory entries. At the end, start again."""
        patrol, self._patrol = self._patrol or iter(()), None
        entries = list(islice(patrol, SMALL))
        if len(entries) < SMALL:
            patrol = self._entries(self._new, self._work)
            entries += islice(patrol, SMALL)
        self._patrol = patrol
        for folder, name in entries:
            tags = self._tags(folder, name)
            for tag in self._empty_at if tags is None else tags:
                self._found[tag] = os.path.join(folder.path, name)

    def _entries(self, *folders: Folder) -> Iterator[tuple[Folder, str]]:
        return ((folder, name) for folder in folders for name in folder.scan())

    def _tags(self, folder: Folder, name: str) -> set[str] | None:
        """Return the tags of a file's queues, or None if it has moved or there are too many files to read."""
        if name.startswith(".") or not self._is_ours(name):
            return set()
        if tag := tag_in(name):
            return {tag}
        path = os.path.join(folder.path, name)
        with suppress(FileNotFoundError):
            key = path, fs.facts(path).st_ctime_ns
            if key not in self._read:
                if not self._reads_left:
                    return None
                self._reads_left -= 1
                if len(self._read) >= _MAX_READ:
                    self._read.clear()
                self._read[key] = read_tags(folder.path, name, self._new.path)
            return self._read[key]
        return None
