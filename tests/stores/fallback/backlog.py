"""Fills an inbox quickly, and counts the work that is done on it."""

from collections import Counter
from pathlib import Path

from batchq.core.util.clock import SYSTEM
from batchq.spool.disk import fs
from batchq.spool.disk.layout import prepare
from batchq.spool.inbox_format import new_name, pack_files, tag_of


def fill(spool, calls, *, to="", tagged=True):
    """Write one file for each (queue, job) pair, without syncing. Earlier releases wrote no tags."""
    new = Path(prepare(str(spool), ledger=False).new)
    for queue, job in calls:
        now_us = SYSTEM.now_us()
        [[line]] = pack_files([(queue, job)], None, now_us, maybe=False)
        (new / new_name(1, to, tag_of(queue) if tagged else "", now_us)).write_bytes(line)


class Work:
    """Counts directory entries, file reads, moves and deletions in the inbox, and round trips that enqueue."""

    def __init__(self, monkeypatch, store):
        self._counts = Counter()
        scan, names = fs.scan, fs.names

        def counted_scan(path):
            for name in scan(path):
                self._counts["listed"] += 1
                yield name

        monkeypatch.setattr(fs, "scan", counted_scan)
        monkeypatch.setattr(fs, "names", lambda path: sorted(counted_scan(path)) if "/inbox/" in path else names(path))
        monkeypatch.setattr(fs, "flush", lambda fd: None)
        monkeypatch.setattr(fs, "flush_dir", lambda path: None)
        for owner, name, kind in [
            (fs, "read_foreign", "read"),
            (fs, "move", "moved"),
            (fs, "remove", "deleted"),
            (type(store._redis), "write_each", "round trips"),
        ]:
            monkeypatch.setattr(owner, name, self._counting(getattr(owner, name), kind))

    def of(self, action):
        """Call `action` and return its counts."""
        self._counts.clear()
        action()
        return self._counts.copy()

    def _counting(self, function, kind):
        def call(*args, **kwargs):
            self._counts[kind] += 1
            return function(*args, **kwargs)

        return call
