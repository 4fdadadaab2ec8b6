"""Ends waiting jobs whose deadline has passed. The master and the test harness call this after `promote`."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from batchq import log
from batchq.core.store import Store
from batchq.errors import StoreUnavailable
from batchq.lifecycle import Word


def expire_overdue(store: Store, queue: str, ids: Sequence[str], on_dead: Callable[[str, str], object]) -> int:
    """Return how many of the jobs expired. `on_dead` gets the queue and id of each job that may have."""
    try:
        words = store.expire(queue, ids)
    except StoreUnavailable as error:
        # Only the reply may be lost. Hooks are skipped for jobs that are not dead.
        for job_id in ids if error.maybe else ():
            on_dead(queue, job_id)
        raise
    # Every master sees the same overdue jobs, so only the one that ended a job reports it.
    expired = [job_id for job_id, word in zip(ids, words, strict=True) if word is Word.OK]
    for job_id in expired:
        on_dead(queue, job_id)
    if expired:
        log.event("warning", "jobs_expired", queue=queue, jobs=len(expired))
    return len(expired)
