"""Reads the outbox tables for `batchq status`, `batchq metrics` and the dashboard. No pool has to run."""

from concurrent.futures import Future
from typing import NamedTuple
from weakref import WeakKeyDictionary

from batchq.client.producer import Producer
from batchq.core.util.clock import SYSTEM, monotonic
from batchq.features.outbox import tables_of
from batchq.features.outbox.location import TIMEOUT_S, LocatedTable, result_of, start_query
from batchq.features.outbox.sender import describe

#: A running pool would have sent a row of this age.
STALE_MS = 30_000
#: The timeout for a server, which must answer although a database hangs.
BRIEF_TIMEOUT_S = 2.0


class OutboxStatus(NamedTuple):
    database: str
    #: The number of rows that wait, by queue.
    queues: dict[str, int]
    waiting: int = 0
    #: The number of rows that have an error, and are not sent.
    failed: int = 0
    #: The age of the oldest waiting row.
    lag_ms: int = 0
    #: Why the table could not be read. The numbers are then unknown.
    error: str | None = None

    @property
    def is_stuck(self) -> bool:
        return self.error is not None or self.failed > 0 or self.lag_ms >= STALE_MS


#: A database that hangs gets one query, however often it is asked for.
_reads: WeakKeyDictionary[LocatedTable, Future[OutboxStatus]] = WeakKeyDictionary()


def read_outboxes(producer: Producer, timeout_s: float = TIMEOUT_S) -> list[OutboxStatus]:
    """Return the status of each of an app's tables. They are read at the same time."""
    tables = tables_of(producer) if producer.harness is None else ()
    for table in tables:
        if table not in _reads or _reads[table].done():
            _reads[table] = start_query(table, _read)
    deadline, found = monotonic() + timeout_s, []
    for table in tables:
        try:
            found.append(result_of(_reads[table], round(max(0.1, deadline - monotonic()), 1)))
        except Exception as error:  # noqa: BLE001 - each driver has its own errors
            found.append(OutboxStatus(table.database, {}, error=describe(error)))
    return found


def _read(table: LocatedTable) -> OutboxStatus:
    backlog = table.backlog()
    queues = table.waiting_by_queue() if backlog.waiting else {}
    return OutboxStatus(table.database, queues, backlog.waiting, backlog.failed, age_ms(backlog.oldest_ms))


def age_ms(created_ms: int | None) -> int:
    return 0 if created_ms is None else max(0, SYSTEM.now_us() // 1000 - created_ms)
