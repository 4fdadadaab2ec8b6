"""The counters of a batch, as the stores keep them.

The operation that ends or requeues a job also updates its batch, and enqueues the callbacks that become due.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from batchq.core.json import orjson

#: The end of a batch that has not ended: the last of all ends.
UNENDED: Final = 2**53 - 1


class NewBatch(NamedTuple):
    """What `begin` takes."""

    id: str
    #: For people.
    name: str = ""
    #: The beginnings of the callbacks' rows, see `record.callback_start`; b"" for none.
    on_complete: bytes = b""
    on_success: bytes = b""
    #: If set, the batch and its jobs are deleted unless its lease is renewed within this time. The ids of its jobs must
    #: start with the batch's id and a dot.
    lease_ms: int = 0


@dataclass(slots=True)
class Tally:
    """The numbers of a batch, as a store that keeps them in Python has them."""

    total: int = 0
    completed: int = 0
    dead: int = 0
    cancelled: int = 0
    closed: bool = False
    #: Which callbacks were enqueued.
    told_complete: bool = False
    told_success: bool = False
    began: int = 0
    ended: int = UNENDED

    @property
    def is_over(self) -> bool:
        """Nothing is pending in it, and nobody may add anything."""
        return self.closed and self.ended != UNENDED

    def count(self, column: str, n: int) -> None:
        """Adds to total, completed, dead or cancelled; "" is what is pending, which is no column of its own."""
        if column:
            setattr(self, column, getattr(self, column) + n)

    def look(self, now: int) -> Iterable[str]:
        """Called when its numbers have changed: which callbacks are due now, in their order."""
        if self.total > self.completed + self.dead + self.cancelled:
            self.ended = UNENDED
            return
        if self.ended == UNENDED:
            self.ended = now
        if self.closed and not self.told_complete:
            self.told_complete = True
            yield "complete"
        if self.closed and not self.told_success and self.completed == self.total:
            self.told_success = True
            yield "success"


@dataclass(frozen=True, slots=True)
class BatchStats:
    """A snapshot of a batch."""

    id: str
    queue: str
    name: str
    #: The number of jobs that joined it. Duplicates do not count.
    total: int
    completed: int
    dead: int
    #: Includes unfinished jobs that were purged.
    cancelled: int
    #: Whether it has been closed.
    closed: bool
    began_ms: int
    #: When its last job ended, or None while jobs remain.
    ended_ms: int | None

    @property
    def pending(self) -> int:
        """The number of pending, delayed and running jobs."""
        return self.total - self.completed - self.dead - self.cancelled

    @property
    def finished(self) -> bool:
        """Whether it is closed and all its jobs have ended. Requeueing one of them makes this false again."""
        return self.closed and self.pending == 0

    def as_dict(self) -> dict[str, Any]:
        """Return the batch as a JSON-serializable dict with stable keys."""
        return {
            "id": self.id,
            "queue": self.queue,
            "name": self.name,
            "total": self.total,
            "pending": self.pending,
            "completed": self.completed,
            "dead": self.dead,
            "cancelled": self.cancelled,
            "closed": self.closed,
            "finished": self.finished,
            "began_ms": self.began_ms,
            "ended_ms": self.ended_ms,
        }


def stats_of(batch_id: str, queue: str, name: str, tally: Tally) -> BatchStats:
    """A tally as people and programs see it."""
    ended = None if tally.ended == UNENDED else tally.ended
    return BatchStats(
        batch_id,
        queue,
        name,
        tally.total,
        tally.completed,
        tally.dead,
        tally.cancelled,
        tally.closed,
        tally.began,
        ended,
    )


def over(batch_id: str, queue: str) -> str:
    """What is wrong with a job for a batch that takes none."""
    return (
        f"batch {batch_id}: not open in queue {queue}; it has finished, has expired or belongs to another queue, so "
        "start a new batch"
    )


def full(queue: str, pending: int, most: int) -> str:
    """What is wrong with a call for a queue that is full."""
    return (
        f"queue {queue}: {pending} jobs are pending, max_pending is {most}: nothing was enqueued; wait for the "
        "workers to catch up, or raise max_pending"
    )


def unpack(batch_id: str, queue: str, packed: bytes) -> BatchStats:
    """A batch from what lua/lib/batches.lua writes."""
    numbers, name, _ = packed.split(b"\n", 2)
    total, completed, dead, cancelled, closed, _, _, began, ended = map(int, numbers.split())
    tally = Tally(total, completed, dead, cancelled, bool(closed), began=began, ended=ended)
    return stats_of(batch_id, queue, orjson.loads(name), tally)
