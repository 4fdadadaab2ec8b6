"""Tells the readers of a batch or an import that results are missing."""

from collections.abc import Sequence

from batchq import log
from batchq.core.formats.batch import BatchStats
from batchq.core.storage.store import Store
from batchq.core.util.durations import DAY, HOUR


def describe_missing(store: Store, batches: Sequence[BatchStats], found: int) -> str:
    """Return "" if `found` results are all that these batches have produced."""
    completed = sum(batch.completed for batch in batches)
    if found >= completed:
        return ""
    age_ms = store.estimate_now_ms(batches[0].queue) - batches[0].began_ms
    return (
        f"{completed - found} of {completed} results are missing. They expired, were purged or were never kept. "
        f"@app.job(result={_duration_above(age_ms)!r}) would have kept them until now."
    )


def _duration_above(ms: int) -> str:
    if ms >= DAY:
        return f"{ms // DAY + 1}d"
    return f"{max(0, ms) // HOUR + 1}h"


def log_missing(batch: BatchStats, why: str) -> None:
    log.event("warning", "results_missing", queue=batch.queue, batch=batch.id, why=why)
