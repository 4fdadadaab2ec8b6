"""Decides how long a row waits for its parent, which may be another row of its import."""

from batchq.client.producer import Producer
from batchq.core.jobs.attempt import BatchJob
from batchq.errors import StoreUnavailable
from batchq.features.imports.send.backpressure import rows_in_packs

#: Each pause is a step longer than the last, so those of the first tries add up to `_QUIET_MS`.
_STEP_S = 0.2
_MAX_PAUSE_S = 10
_FIRST_TRIES = 16
#: After those, a row waits until its import has made no progress for this long.
_QUIET_MS = 24_000
#: Workers that are replaced often may never see that. These tries take about an hour.
_MAX_TRIES = 400


def pause_s(job: BatchJob) -> float:
    return min(job.token * _STEP_S, _MAX_PAUSE_S)


class ParentWait:
    def __init__(self, producer: Producer) -> None:
        self._producer = producer
        #: By batch, the number of its rows and of the completed ones, and when this worker first saw those.
        self._seen: dict[str, tuple[tuple[int, int], int]] = {}

    def still_waiting(self, jobs: list[BatchJob]) -> list[BatchJob]:
        """Return the jobs whose parents may still come. The first one's import stands for those of all."""
        try:
            if self._is_under_way(jobs[0]):
                return jobs
        except StoreUnavailable:
            return jobs
        return [job for job in jobs if job.token < _FIRST_TRIES]

    def _is_under_way(self, job: BatchJob) -> bool:
        store = self._producer.store
        stored = store.get(job.queue, job._job.claim.id)
        batch = store.batch(job.queue, stored.batch) if stored and stored.batch else None
        if batch is None:
            return False
        now_ms, counts = store.now_ms(), (batch.total, batch.completed)
        seen, since_ms = self._seen.get(batch.id, (None, now_ms))
        if counts != seen:
            since_ms = now_ms
            self._seen[batch.id] = counts, since_ms
        if rows_in_packs(store, batch) > 0:
            return True
        return now_ms - since_ms < _QUIET_MS and job.token < _MAX_TRIES
