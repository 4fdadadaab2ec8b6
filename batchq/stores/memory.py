"""The store behind `memory:` and `app.testing()`: the SQL engine on an in-memory SQLite database."""

import atexit
import os
import sqlite3
import threading
import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from typing import Any

from batchq.core.storage.store import RetentionPeriods, StoreInfo, Traits
from batchq.core.util.clock import SYSTEM, Clock
from batchq.core.util.forks import Stage, on_fork
from batchq.errors import StoreError
from batchq.job import Claims
from batchq.spool.engine.database import Flush, Notification, Row, Transaction
from batchq.spool.engine.schema import check_sqlite, connect_in_memory
from batchq.spool.engine.store import SqlStore

# Guards every memory database. It is held across a fork, so that a child never copies an unfinished transaction.
_LOCK = threading.RLock()
on_fork(Stage.DATABASE, before=_LOCK.acquire, in_parent=_LOCK.release, in_child=_LOCK.release)


class MemoryDatabase:
    """The engine's Database interface, without files."""

    def __init__(self, clock: Clock) -> None:
        check_sqlite()
        self.clock = clock
        #: Armed waiters, longest waiting first.
        self.waiting: list[PipeWaiter] = []
        #: Notifications that found no armed waiter.
        self.undelivered: set[tuple[Notification, str]] = set()
        with _LOCK:
            self._db = connect_in_memory(_empty_database())
        # The application's exit handlers may still use the store.
        weakref.finalize(self, self._db.close).atexit = False

    @contextmanager
    def write(self, flush: Flush) -> Iterator[Transaction]:
        with _LOCK:
            if self._db.in_transaction:
                raise StoreError("The memory store was called during its own transaction (from a signal handler?).")
            with self._db:
                self._db.execute("BEGIN")
                tx = Transaction(self._db, self.clock.now_us())
                yield tx
                tx.save()
            tx.notify(self)

    @contextmanager
    def read(self) -> Iterator[sqlite3.Connection]:
        with _LOCK:
            yield self._db

    def query(self, statement: str, values: Sequence[Any] = ()) -> list[Row]:
        with _LOCK:
            return self._db.execute(statement, values).fetchall()

    def notify(self, kind: Notification, queue: str) -> None:
        with _LOCK:
            for waiter in self.waiting:
                if (kind, queue) in waiter.topics:
                    waiter.wake([queue])
                    return
            self.undelivered.add((kind, queue))

    def check_room(self) -> None:
        """Do nothing, because the memory store has no size limit."""


class PipeWaiter:
    """A Waiter whose pipe becomes readable when one of its queues is notified."""

    unwatched = ()

    def __init__(self, database: MemoryDatabase, kind: Notification, queues: Sequence[str]) -> None:
        self.topics = {(kind, queue) for queue in queues}
        self._database = database
        self._read, self._write = os.pipe()
        self._notified: list[str] = []

    @property
    def is_armed(self) -> bool:
        return bool(self._notified) or self in self._database.waiting

    def arm(self) -> None:
        with _LOCK:
            if self.is_armed:
                return
            self._database.waiting.append(self)
            if undelivered := self.topics & self._database.undelivered:
                self._database.undelivered -= self.topics
                self.wake([queue for _, queue in undelivered])

    def wake(self, queues: list[str]) -> None:
        self._database.waiting.remove(self)
        self._notified = queues
        os.write(self._write, b".")

    def fileno(self) -> int:
        return self._read

    def take(self) -> dict[str, Claims | None]:
        with _LOCK:
            notified, self._notified = self._notified, []
            if notified:
                os.read(self._read, 1)
            elif self in self._database.waiting:
                self._database.waiting.remove(self)
            return dict.fromkeys(notified)

    def close(self) -> None:
        with _LOCK:
            if self._read < 0:
                return
            if self.take():
                # Pass the unused notification on to another waiter.
                for topic in self.topics:
                    self._database.notify(*topic)
            os.close(self._read)
            os.close(self._write)
            self._read = self._write = -1


class MemoryStore(SqlStore):
    """Jobs in this process's memory. Threads may share it."""

    traits = Traits(kind="memory", shared=False, durable=False, idle_wait_s=5.0)
    _database: MemoryDatabase

    def __init__(self, *, retention: RetentionPeriods = RetentionPeriods(), clock: Clock = SYSTEM) -> None:  # noqa: B008 - a frozen value
        super().__init__(MemoryDatabase(clock), retention)

    def info(self) -> StoreInfo:
        return StoreInfo("memory:", "memory", "1")

    def wake_waiter(self, queues: Sequence[str]) -> PipeWaiter:
        return PipeWaiter(self._database, "wake", queues)

    def timer_waiter(self, queues: Sequence[str]) -> PipeWaiter:
        return PipeWaiter(self._database, "timer", queues)

    def before_fork(self) -> None:
        """Leave the database open, because one in memory holds no file locks."""

    def close(self) -> None:
        """Keep the jobs, so that they can be inspected after a test harness has closed."""


@cache
def _empty_database() -> sqlite3.Connection:
    # Each test has a store, and copying the tables halves the time of a short test.
    db = connect_in_memory()
    # Python warns of a connection that is never closed. A later exit handler gets a new one.
    atexit.register(db.close)
    atexit.register(_empty_database.cache_clear)
    return db
