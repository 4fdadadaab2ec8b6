"""What a program without Celery must know of its tasks. `batchq.celery.revocations` describes a revocation."""

from collections.abc import Mapping, Sequence
from typing import Any

from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.chunks import chunked
from batchq.core.storage.store import Store
from batchq.core.util.json import orjson
from batchq.job import Job, NewJob, pack_row
from batchq.stores import removals

REVOCATIONS = "celery.revoked"
#: The store has this key while tasks of chords may wait, so that other applications cancel without reading their jobs.
CHORDS_KEY = "celery-chords"
#: Revocations older than this are deleted when the next one is added.
KEEP_S = 86_400
_DELAY_MS = 365 * 86_400_000


def add_revocation(
    store: Store, ids: Sequence[str] = (), stamps: Mapping[str, Any] | None = None, **extra: Any
) -> None:
    row, number = pack_row(REVOCATIONS, [list(ids), stamps or {}], extra), 0
    while True:
        number = max(number, store.stats(REVOCATIONS).totals["enqueued"]) + 1
        job = NewJob(str(number), row, delay_ms=_DELAY_MS, given=True)
        if store.enqueue(REVOCATIONS, [job]).codes[0] is ResultCode.OK:
            break
    oldest = store.jobs(REVOCATIONS, State.DELAYED, limit=10).jobs
    cutoff_ms = store.now_ms() - KEEP_S * 1000
    if expired := [one.id for one in oldest if one.enqueued_ms < cutoff_ms]:
        store.purge(REVOCATIONS, State.DELAYED, expired)


def may_be_in_chord(record: Mapping[str, Any], headers: Mapping[str, Any]) -> bool:
    """Return whether a task names a chord. If its body is not plain JSON, any group may be a chord's."""
    return bool(record["embed"].get("chord") if "embed" in record else headers.get("group"))


def cancel(store: Store, queue: str, ids: Sequence[str], *, part_of: str = "") -> list[ResultCode]:
    """Cancel jobs. A waiting task of a chord is revoked instead, so that a worker ends the chord, and is MARKED."""
    task_ids = _tasks_of_chords(store, queue, ids) if store.expiring_value(CHORDS_KEY) else {}
    if not task_ids:
        return removals.cancel(store, queue, ids, part_of=part_of)
    for chunk in chunked(task_ids, len):
        add_revocation(store, [task_ids[job_id] for job_id in chunk])
        store.expedite(queue, chunk)
    codes = iter(removals.cancel(store, queue, [one for one in ids if one not in task_ids], part_of=part_of))
    return [ResultCode.MARKED if one in task_ids else next(codes) for one in ids]


def _tasks_of_chords(store: Store, queue: str, ids: Sequence[str]) -> dict[str, str]:
    """Return the task ids of the waiting jobs that belong to a chord, by the job's id."""
    jobs = (job for chunk in chunked(ids, len) for job in store.monitor().read(queue, chunk))
    waiting = (job for job in jobs if job.state in (State.PENDING, State.DELAYED))
    return {job.id: task_id for job in waiting if (task_id := _task_id_in_chord(job))}


def _task_id_in_chord(job: Job) -> str | None:
    record = job.metadata.get("celery")
    if not isinstance(record, dict) or "envelope" not in record:
        return None
    envelope = record["envelope"]
    headers, _ = orjson.loads(envelope) if isinstance(envelope, str) else envelope
    return str(headers["id"]) if may_be_in_chord(record, headers) else None
