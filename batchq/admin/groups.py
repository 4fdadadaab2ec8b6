"""The largest and oldest backlogs of a queue's groups and sequences, and its halted sequences."""

from collections.abc import Callable
from heapq import nsmallest
from typing import Any, Literal, NamedTuple

from batchq.core.reporting.selection import Outline
from batchq.core.storage.monitor import Backlog, Monitor
from batchq.core.storage.store import MAX_JOBS, Store
from batchq.job import Job, QueueStats

Order = Literal["largest", "oldest"]
ORDERS: tuple[Order, ...] = ("largest", "oldest")
#: How many groups, and how many sequences, of one queue are examined by default.
SCAN_LIMIT = 100_000


class Ranking(NamedTuple):
    """The first few of a queue's groups or sequences, in each order."""

    largest: list[Backlog]
    oldest: list[Backlog]
    examined: int
    #: There are more than were examined.
    is_partial: bool

    def by(self, order: Order) -> list[Backlog]:
        return self.largest if order == "largest" else self.oldest

    def as_dict(self) -> dict[str, Any]:
        lists: dict[str, Any] = {order: [one._asdict() for one in self.by(order)] for order in ORDERS}
        return {**lists, "examined": self.examined, "partial": self.is_partial}


class Halted(NamedTuple):
    """A sequence, and the dead job that stops it."""

    sequence: str
    id: str
    job: str
    died_ms: int
    error: str

    @classmethod
    def of(cls, job: Job) -> Halted:
        return cls(job.sequence, job.id, job.job, job.since_ms, Outline.of(job).failure)


class Backlogs(NamedTuple):
    #: Groups are ranked by their ready jobs, and sequences with blocked jobs by all of their jobs.
    groups: Ranking
    sequences: Ranking
    #: The first few of `halted_count`, oldest first.
    halted: list[Halted]
    halted_count: int
    #: The number of jobs that wait for their sequence.
    blocked: int

    @property
    def is_empty(self) -> bool:
        return not (self.groups.examined or self.blocked or self.halted_count)

    def as_dict(self) -> dict[str, Any]:
        rankings = {"groups": self.groups.as_dict(), "sequences": self.sequences.as_dict()}
        return self._asdict() | rankings | {"halted": [one._asdict() for one in self.halted]}


_NONE = Ranking([], [], 0, False)


def read_backlogs(
    store: Store,
    queue: str,
    top: int,
    scan_limit: int = SCAN_LIMIT,
    redact: Callable[[Job], Job] = lambda job: job,
    *,
    stats: QueueStats | None = None,
) -> Backlogs:
    """Return up to `top` entries of each list, having examined about `scan_limit` groups and sequences at most."""
    stats, monitor = stats or store.stats(queue), store.monitor()
    groups = _rank(monitor, queue, "group", top, scan_limit) if stats.counts["pending"] else _NONE
    sequences = _rank(monitor, queue, "sequence", top, scan_limit) if stats.blocked else _NONE
    dead = monitor.read(queue, monitor.halted(queue, top)) if stats.halted else []
    return Backlogs(groups, sequences, [Halted.of(redact(job)) for job in dead], stats.halted, stats.blocked)


def _rank(monitor: Monitor, queue: str, kind: Literal["group", "sequence"], top: int, scan_limit: int) -> Ranking:
    found: dict[str, Backlog] = {}
    cursor, scanned = "", 0
    while True:
        page, cursor = monitor.backlogs(queue, kind, cursor, MAX_JOBS)
        for backlog in page:
            # A group has one backlog for each priority.
            other = found.get(backlog.name)
            found[backlog.name] = backlog if other is None else _merge(backlog, other)
        scanned += len(page)
        if not cursor or scanned >= scan_limit:
            break
    waiting = list(found.values())
    if kind == "sequence":
        waiting = [one for one in waiting if one.jobs > 1]
    largest = nsmallest(top, waiting, key=lambda one: (-one.jobs, one.enqueued_ms))
    oldest = nsmallest(top, waiting, key=lambda one: (one.enqueued_ms, -one.jobs))
    return Ranking(largest, oldest, len(found), bool(cursor))


def _merge(first: Backlog, second: Backlog) -> Backlog:
    return min(first, second, key=lambda one: one.enqueued_ms)._replace(jobs=first.jobs + second.jobs)
