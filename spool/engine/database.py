"""The database interface that the engine runs on, and the state of a write transaction."""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from contextlib import AbstractContextManager
from enum import IntEnum
from typing import Any, Literal, Protocol

from batchq.core.clock import Clock
from batchq.spool.engine.schema import TALLY, sql

Row = tuple[Any, ...]
#: `wake`: jobs are ready. `timer`: the earliest due time changed.
Notification = Literal["wake", "timer"]


class Flush(IntEnum):
    """The durability modes in which a transaction is synced to disk before it returns."""

    #: Claims and outcomes: only in `strict`. Otherwise the job runs again after a power cut.
    STRICT = 0
    #: Changes accepted from a caller: also in `power`.
    ACCEPTED = 1
    #: Jobs from an inbox file that is about to be deleted: in every mode.
    ALWAYS = 2


class Database(Protocol):
    """An SQLite database with the engine's schema. Threads may share it."""

    clock: Clock

    def write(self, flush: Flush) -> AbstractContextManager[Transaction]:
        """Open a write transaction. Its notifications are sent after the commit."""

    def read(self) -> AbstractContextManager[sqlite3.Connection]:
        """Open a consistent snapshot for several queries."""

    def query(self, statement: str, values: Sequence[Any] = ()) -> list[Row]:
        """Run one read-only statement."""

    def notify(self, kind: Notification, queue: str) -> None:
        """Wake a waiter, or keep the notification for the next one."""

    def check_room(self) -> None:
        """Raise StoreFull if there is no space for new jobs."""


#: One queue's tally, its columns in the order of TALLY.
TALLY_OF = sql(f"SELECT {','.join(TALLY)} FROM tally WHERE queue=?")
_ADD_QUEUE = sql("INSERT INTO tally(queue) VALUES(?)")
_SAVE = sql(f"UPDATE tally SET {','.join(f'{name}=?' for name in TALLY)} WHERE queue=?")


class QueueTransaction:
    """One queue's counters and pending notifications within a write transaction.

    Operations update the counters in `n`, which are written once at the commit.
    """

    __slots__ = ("_was", "batched", "db", "n", "now", "now_us", "queue", "ready", "timer")

    def __init__(self, db: sqlite3.Connection, queue: str, now_us: int) -> None:
        self.db = db
        self.queue = queue
        self.now_us = now_us
        #: In ms, rounded down: what is due by then is due.
        self.now = now_us // 1000
        row = db.execute(TALLY_OF, (queue,)).fetchone()
        if row is None:
            db.execute(_ADD_QUEUE, (queue,))
            row = (0,) * len(TALLY)
        self._was = row
        self.n: dict[str, int] = dict(zip(TALLY, row, strict=True))
        #: Jobs of batches that the move under way has counted: batch, out of which column, into which.
        self.batched: list[tuple[str, str, str]] = []
        #: Work became ready, or is left: wake a worker.
        self.ready = False
        #: The earliest fire-time changed: wake the masters.
        self.timer = False

    def save(self) -> None:
        now = tuple(self.n.values())
        if now != self._was:
            self.db.execute(_SAVE, (*now, self.queue))


class Transaction:
    """One write transaction. The clock is read once, at its start."""

    __slots__ = ("db", "now_us", "queues")

    def __init__(self, db: sqlite3.Connection, now_us: int) -> None:
        self.db = db
        self.now_us = now_us
        self.queues: dict[str, QueueTransaction] = {}

    def queue(self, queue: str) -> QueueTransaction:
        queue_tx = self.queues.get(queue)
        if queue_tx is None:
            queue_tx = self.queues[queue] = QueueTransaction(self.db, queue, self.now_us)
        return queue_tx

    def save(self) -> None:
        """Write the queues' counters. Call this just before the commit."""
        for queue_tx in self.queues.values():
            queue_tx.save()

    def notify(self, database: Database) -> None:
        """Send the notifications. Call this after the commit."""
        for queue, queue_tx in self.queues.items():
            if queue_tx.ready and not queue_tx.n["paused"]:
                database.notify("wake", queue)
            if queue_tx.timer:
                database.notify("timer", queue)
