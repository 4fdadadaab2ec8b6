"""Sync and checkpoint the write-ahead log.

A sync needs no write lock and covers all earlier commits. SQLite syncs the log during a checkpoint, so syncing it just
before taking the lock shortens the time that other writers wait.
"""

import os
import sqlite3
import threading
from contextlib import suppress
from typing import Final

from batchq import log
from batchq.core.util.clock import Clock
from batchq.errors import StoreError, StoreFull
from batchq.spool.disk import fs, opening, writelock
from batchq.spool.disk.layout import Layout

#: The log is checkpointed when more than this is in use. It is half the reserve, so that it fits on a full disk.
CHECKPOINT_BYTES: Final = 4 << 20
#: The log's length is checked after this many commits or changed rows.
CHECK_COMMITS: Final = 16
_CHECK_ROWS: Final = 500
#: A long read transaction makes the log grow. At these sizes a warning is logged, and then enqueues are refused.
WARN_BYTES: Final = 64 << 20
MAX_BYTES: Final = 1 << 30
_WARN_EVERY_S: Final = 60.0


class Wal:
    """One database handle's view of the log. Threads may share it."""

    def __init__(self, layout: Layout, clock: Clock) -> None:
        self._layout = layout
        self._clock = clock
        #: Guards the file. Take it after the database's lock, never before.
        self.lock = threading.RLock()
        self._file = fs.Log(layout.wal)
        #: This handle's commits, how many of them are synced, and its changed rows at the last check.
        self._commits = self._synced = self._checked_rows = 0
        self._warn_at = 0.0

    def committed(self) -> int:
        """Count a commit and return its number. The caller holds the database's lock."""
        self._commits += 1
        return self._commits

    def sync(self, commit: int) -> None:
        """Make a commit durable. One sync serves all threads that committed before it began.

        Raises StoreError, after which the connection must not be used.
        """
        with self.lock:
            if self._synced >= commit:
                return
            covers = self._commits
            try:
                self._file.flush()
            except OSError as error:
                # A second fsync would report success, because the kernel has marked the pages as clean.
                self._file.close()
                raise StoreError(
                    f"spool: {self._layout.wal}: could not be flushed ({error}); the jobs just enqueued may be lost "
                    "in a power cut: enqueue them again with the same ids"
                ) from error
            self._synced = covers

    def claim(self, commit: int, rows: int) -> bool:
        """Return whether the caller should checkpoint now. `rows` is its connection's total of changed rows."""
        if commit % CHECK_COMMITS and 0 <= rows - self._checked_rows < _CHECK_ROWS:
            return False
        self._checked_rows = rows
        with self.lock:
            try:
                if not self._file.is_longer(CHECKPOINT_BYTES):
                    return False
                # One process is enough, unless it has been stopped.
                return self._file.claim() or self._file.is_longer(2 * CHECKPOINT_BYTES)
            except OSError:
                return False

    def release(self) -> None:
        """End a claim."""
        with self.lock:
            self._file.release()

    def checkpoint(self, db: sqlite3.Connection) -> None:
        """Checkpoint a long log, under the write lock. If that fails, a later checkpoint does the work."""
        with suppress(OSError), self.lock:
            # Another process may have done it meanwhile.
            if not self._file.is_longer(CHECKPOINT_BYTES):
                return
        with suppress(sqlite3.Error):
            db.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()
        now = self._clock.monotonic()
        if fs.size_of(self._layout.wal) > WARN_BYTES and now >= self._warn_at:
            self._warn_at = now + _WARN_EVERY_S
            log.event("warning", "log_grows", path=self._layout.wal, readers=self._readers())

    def check_room(self) -> None:
        """Raise StoreFull if a reader has made the log grow too far."""
        size = fs.size_of(self._layout.wal)
        if size > MAX_BYTES:
            raise StoreFull(
                f"spool: {self._layout.wal}: expected at most {MAX_BYTES >> 20} MiB, found {size >> 20}, because of "
                f"a long read transaction by {self._readers()}; end that transaction (workers can still claim jobs)"
            )

    def _readers(self) -> str:
        """Name the other processes that have the database open."""
        found = [one for one in writelock.holders(self._layout.at("queue.db-shm"), "POSIX") if one.pid != os.getpid()]
        return ", ".join(map(str, found)) or "an unknown process"

    def close(self) -> None:
        """Close the file. The next call opens it again."""
        with self.lock:
            self._file.close()

    def abandon(self) -> None:
        """Close the file in a forked child, without the lock, which a thread of the parent may have held."""
        self._file.close()


def truncate(db: sqlite3.Connection) -> None:
    """Checkpoint the log and free its space, under the write lock. Waiting for readers would block all writers."""
    with suppress(sqlite3.Error):
        db.execute("PRAGMA busy_timeout=0")
        db.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
    with suppress(sqlite3.Error):
        db.execute(f"PRAGMA busy_timeout={1000 * opening.BUSY_S:.0f}")
