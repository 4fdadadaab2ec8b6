"""Finds out whether the calling code runs as one of a batch's jobs."""

from collections.abc import Collection
from contextvars import ContextVar, copy_context

from batchq.context import batch_call_jobs, job_in
from batchq.core.storage.chunks import chunked
from batchq.core.storage.store import Store

#: The ids of the running jobs and of their batches. A batch handler may ask once for each of its jobs.
_known: ContextVar[tuple[list[str], Collection[object]] | None] = ContextVar("batchq.own_batches", default=None)


def is_called_by_member(store: Store, queue: str, batch_id: str) -> bool:
    running = [job_in(copy_context()), *batch_call_jobs.get()]
    ids = [job.claim.id for job in running if job is not None and job.claim.queue == queue]
    if not ids:
        return False
    known = _known.get()
    if known is None or known[0] != ids:
        known = ids, {job.batch for chunk in chunked(ids, len) for job in store.monitor().read(queue, chunk)}
        _known.set(known)
    return batch_id in known[1]
