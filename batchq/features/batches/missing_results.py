"""Tells the readers of a batch or an import that results are missing, and warns a caller that is still waiting."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress

from batchq import log
from batchq.client.producer import Producer
from batchq.client.scan import Scan
from batchq.core.batch import BatchStats
from batchq.core.durations import DAY, HOUR
from batchq.core.selection import Outline, Selection
from batchq.core.states import State
from batchq.core.store import Store
from batchq.core.text import plural
from batchq.errors import StoreError

#: How often a waiting caller checks the result that expires first.
CHECK_S = 5.0
#: A search reads all the results of a queue, so searches are spaced to read at most this many per second.
SEARCHED_PER_S = 1000


def describe_missing(store: Store, batches: Sequence[BatchStats], found: int) -> str:
    """Return "" if `found` results are all that these batches have produced."""
    completed = sum(batch.completed for batch in batches)
    if found >= completed:
        return ""
    age_ms = store.estimate_now_ms(batches[0].queue) - batches[0].began_ms
    text = (
        f"{completed - found} of {completed} results are missing. They expired, were purged or were never kept. "
        f"@app.job(result={_duration_above(age_ms)!r}) would have kept them until now."
    )
    if pending := sum(batch.pending for batch in batches):
        text += f" Add the time for the {plural(pending, 'unfinished job')}."
    return text


def _duration_above(ms: int) -> str:
    if ms >= DAY:
        return f"{ms // DAY + 1}d"
    return f"{max(0, ms) // HOUR + 1}h"


def log_missing(batch: BatchStats, why: str) -> None:
    log.event("warning", "results_missing", queue=batch.queue, batch=batch.id, why=why)


class ExpiryWatch:
    """Warns once, when the first result of a batch or an import is gone."""

    def __init__(self, warn: Callable[[BatchStats, str], None] = log_missing) -> None:
        self._warn = warn
        self._has_warned = False
        self._checked_at: float | None = None
        self._since_search_s = 0.0
        #: Of each batch, the stored result that expires first.
        self._next_to_expire: list[Outline] = []

    def check(self, producer: Producer, batches: Sequence[BatchStats], *, needs_all: bool = False) -> None:
        """Call this at each poll. With `needs_all`, results that this watch has never seen also cause the warning."""
        now = producer.clock.monotonic()
        if self._checked_at is None:
            self._checked_at = now
        if self._has_warned or now < self._checked_at + CHECK_S:
            return
        self._since_search_s += now - self._checked_at
        self._checked_at = now
        if any(batch.completed for batch in batches):
            # The next check tries again.
            with suppress(StoreError):
                self._examine(producer.store, batches, needs_all=needs_all)

    def _examine(self, store: Store, batches: Sequence[BatchStats], *, needs_all: bool) -> None:
        has_expired = any(store.get(one.queue, one.id) is None for one in self._next_to_expire)
        if not has_expired and not self._is_search_due(store, batches):
            return
        self._since_search_s = 0.0
        if has_expired or needs_all:
            found = sum(1 for batch in batches for _ in _stored_results(store, batch))
            if why := describe_missing(store, batches, found):
                self._has_warned = True
                self._warn(batches[0], why)
                return
        first = (next(_stored_results(store, batch), None) for batch in batches)
        self._next_to_expire = list(filter(None, first))

    def _is_search_due(self, store: Store, batches: Sequence[BatchStats]) -> bool:
        stored = sum(store.stats(batch.queue).counts["completed"] for batch in batches)
        return stored <= self._since_search_s * SEARCHED_PER_S


def _stored_results(store: Store, batch: BatchStats) -> Iterator[Outline]:
    """Yield a batch's completed jobs, in the order in which they expire."""
    scan = Scan(store, [batch.queue], [State.COMPLETED], Selection(batch=batch.id))
    return (match.outline for match in scan.matches())
