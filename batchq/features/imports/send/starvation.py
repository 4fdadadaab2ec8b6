"""Notices that an import inside a job waits for a full queue whose workers are all held by waiting imports.

Only then is the job snoozed. Any other wait can end by itself, and a handler may not be able to start again, for
example because it deletes its file.
"""

from dataclasses import dataclass

from batchq.client.producer import Producer
from batchq.context import CurrentJob
from batchq.core.formats.states import State
from batchq.core.settings.dedicated import serving
from batchq.features.imports.stored.directory import hash_of

#: How long a full queue may stand still if none of its jobs is active, and if some are. Active jobs may be slow, but
#: may also be other imports, or have been prefetched by this worker.
IDLE_S, BUSY_S = 1.0, 30.0
#: How long it may stand still while its jobs wait for a limit, or for a new worker, which can fail to boot.
PATIENT_S = 300.0
#: A snooze lasts READINGS times as long as it took to read up to the full queue, because that work is repeated.
READINGS, MIN_SNOOZE_S, MAX_SNOOZE_S = 3, 1.0, 30.0
#: How long a worker counts as held after its import has last found the queue standing still.
HELD_MS = 3000


@dataclass(slots=True)
class Starvation:
    producer: Producer
    job: CurrentJob
    began: float
    snooze_s: float = 0.0
    _ended: int | None = None
    _since: float = 0.0

    def is_starved(self, queue: str) -> bool:
        """Call this while the queue is full."""
        store, now = self.producer.store, self.producer.clock.monotonic()
        self.snooze_s = self.snooze_s or min(max(MIN_SNOOZE_S, READINGS * (now - self.began)), MAX_SNOOZE_S)
        stats = store.stats(queue)
        totals = stats.totals
        if (ended := totals["completed"] + totals["dead"] + totals["retried"]) != self._ended:
            self._ended, self._since = ended, now
        idle_s = now - self._since
        if idle_s < IDLE_S or stats.paused:
            return False
        leases = store.leases(queue)
        workers = [worker for worker, end_ms in leases.ends.items() if end_ms > leases.now_ms]
        if not self._holds_last_worker(workers):
            return False
        waits_for_limit = stats.limited and not stats.counts["pending"]
        if idle_s < PATIENT_S and (waits_for_limit or len(workers) < self._most_workers(queue)):
            return False
        active = store.jobs(queue, State.ACTIVE).jobs
        return idle_s >= BUSY_S or all(one.job == self.job.name for one in active)

    def _most_workers(self, queue: str) -> int:
        """Return the number of the queue's workers once its pools have started and grown."""
        pools = serving(self.producer.store.masters(), queue)
        claiming = [pool for pool in pools if pool.get("state") not in ("quiet", "stopping")]
        return sum(pool.get("max_processes") or pool.get("processes", 0) for pool in claiming)

    def _holds_last_worker(self, workers: list[str]) -> bool:
        """Mark this job's worker as held. Return whether it is one of these, and all the others are held too."""
        store = self.producer.store
        if (own := store.get(self.job.queue, self.job.id)) is None:
            return False
        store.save_expiring_value(hash_of(["held", own.worker]), b"true", HELD_MS)
        return own.worker in workers and all(store.expiring_value(hash_of(["held", worker])) for worker in workers)
