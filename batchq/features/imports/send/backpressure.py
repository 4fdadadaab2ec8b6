"""Decides how long an import waits for room in a queue."""

from collections.abc import Callable
from dataclasses import dataclass

from batchq.client.producer import Producer
from batchq.core.formats.batch import BatchStats
from batchq.core.storage.store import Store
from batchq.errors import QueueFull, Snooze
from batchq.features.imports.send.starvation import Starvation

#: How long rows can stand still before an import stops counting them, if waiting for them might never end.
STANDSTILL_S = 30.0


@dataclass(slots=True)
class LimitedRows:
    """Counts an import's rows that wait for a limit, which the store's `max_pending` leaves out.

    The store counts such jobs only by queue. Taking at most the import's own unfinished rows keeps it from waiting
    for another customer's.
    """

    producer: Producer
    #: The importing job may hold the permit that its rows need, or a worker that another upload needs.
    is_in_job: bool
    warn: Callable[[str], None]
    _ended: int | None = None
    _since: float = 0.0
    _has_warned: bool = False

    def check(self, queue: str, batch_id: str, offered: int, limit: int) -> None:
        """Raise QueueFull if the next chunk must wait. This run has sent `offered` jobs before it."""
        stats = self.producer.store.stats(queue)
        if not stats.limited or stats.limited + stats.counts["pending"] < limit:
            return
        batch = self.producer.store.batch(queue, batch_id)
        if batch is None or batch.pending < limit:
            return
        if batch.closed or offered < batch.total:
            # An earlier run has sent this chunk.
            return
        otherwise_delayed = stats.counts["delayed"] - stats.limited
        may_never_end = self.is_in_job or batch.pending <= otherwise_delayed
        if not (self._stands_still(batch) and may_never_end):
            raise QueueFull(f"queue {queue}: {batch.pending} rows of the import are waiting")
        if not self._has_warned:
            self._has_warned = True
            self.warn(f"no row has ended for {STANDSTILL_S:.0f} seconds, so the import continues beyond --max-pending")

    def _stands_still(self, batch: BatchStats) -> bool:
        now = self.producer.clock.monotonic()
        ended = batch.total - batch.pending
        if ended != self._ended:
            self._ended = ended
            self._since = now
        return now - self._since >= STANDSTILL_S


def rows_in_packs(store: Store, batch: BatchStats) -> int:
    """Return a lower bound for an import's unfinished rows that are not jobs of their own."""
    counts = store.stats(batch.queue).counts
    return batch.pending - counts["pending"] - counts["active"] - counts["delayed"]


@dataclass(slots=True)
class TablePacks:
    """Corrects the store's `max_pending` for a table's packs, which counts pending jobs."""

    store: Store
    #: Whether rows can wait for their parents.
    is_tree: bool

    def check(self, queue: str, batch_id: str, offered: int, limit: int) -> None:
        """Raise QueueFull if too many rows are in packs that wait for the database. Both numbers count rows."""
        batch = self.store.batch(queue, batch_id) if self.store.stats(queue).counts["delayed"] else None
        if batch is None or batch.closed or offered < batch.total:
            return
        if rows_in_packs(self.store, batch) >= limit:
            raise QueueFull(f"queue {queue}: {batch.pending} rows of the import are waiting")

    def is_awaited(self, queue: str, batch_id: str) -> bool:
        """Whether the next pack must pass the limit, because the rows that fill the queue may need its parents."""
        batch = self.store.batch(queue, batch_id) if self.is_tree else None
        return batch is not None and batch.pending > 0 and rows_in_packs(self.store, batch) <= 0


@dataclass(slots=True)
class Backpressure:
    producer: Producer
    #: None uses the setting.
    max_pending: int | None
    #: Set for a file that is imported inside a job.
    starvation: Starvation | None
    #: Records which import the job must resume. None for a correction.
    before_snooze: Callable[[], None] | None
    _is_lifted: bool = False

    def limit(self, queue: str) -> int:
        """Return a queue's limit of pending jobs, or 0."""
        if self._is_lifted:
            return 0
        return self.max_pending or self.producer.settings.pending_limit(queue)

    def while_full(self, queue: str) -> None:
        """Raise Snooze if the queue cannot move until the importing job gives up its worker."""
        if self.starvation is None or not self.starvation.is_starved(queue):
            return
        if self.before_snooze is None:
            # A correction that started again would refill the queue with its dead rows, and so might never end.
            self._is_lifted = True
            return
        self.before_snooze()
        raise Snooze(self.starvation.snooze_s, f"the import waits for room in the queue {queue}")
