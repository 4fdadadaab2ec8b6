"""Removes the jobs that a feed's earlier imports have left, and marks the records whose jobs may not have completed."""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from batchq.client.scan import Scan
from batchq.core.formats.batch import BatchStats, size_in_batch
from batchq.core.formats.packs import unpacked
from batchq.core.formats.states import State
from batchq.core.reporting.selection import Selection
from batchq.core.storage.chunks import chunked
from batchq.core.storage.store import Store
from batchq.errors import StoreFull
from batchq.features.feeds.handlers import Key
from batchq.features.feeds.key_file import KeyFile
from batchq.features.feeds.progress import count_lost_jobs
from batchq.features.imports.plan.decision import LastImport
from batchq.features.imports.reports.queries import ImportRecord, ImportStats, list_imports, mark_as_cancelled
from batchq.features.imports.send.run import FULL_PAUSE_S
from batchq.job import Job

#: The number of a queue's recent imports among which a feed's earlier ones are looked for.
MAX_SEARCHED = 1000
#: The totals of a queue that count the jobs that have ended without completing.
_FAILED_TOTALS = ("dead", "cancelled", "purged", "dropped")
#: The most rows whose packs are in memory at once.
_MAX_ROWS = 10_000
#: The longest pause between two looks at a running job.
_MAX_PAUSE_S = 1.0


@dataclass
class EarlierJobs:
    store: Store
    #: None for a table, which itself shows what the jobs have done.
    keys: KeyFile | None
    key: Key
    #: Called once with each running job that the import waits for.
    on_wait: Callable[[Job], None]
    is_dry_run: bool
    #: The number of rows and removals whose jobs have been deleted.
    replaced: int = 0
    #: Those of them that are known by their record, as the last import's batch counts them.
    _identified: int = 0
    #: The queue and id of each batch that had to be emptied.
    _emptied: list[tuple[str, str]] = field(default_factory=list)

    @property
    def has_emptied(self) -> bool:
        return bool(self._emptied)

    def settle_last(self, last: LastImport, record: ImportRecord, queues: Sequence[str]) -> None:
        """Deal with the import that the key file describes."""
        if last.stats is not None:
            # With a key file, it had the lock that this import holds now. A table's hosts need not share that lock.
            self._withdraw(last.stats, may_be_reading=self.keys is None and last.stats.state == "reading")
        if (first := self._first_doubtful_job(last)) is not None and self.keys is not None:
            self.keys.unsettle_last_import(first)
        if first == 0 and not self.is_dry_run:
            # The store may also have lost its deletion of the jobs before it.
            self._withdraw_all(record, queues)

    def settle_unknown(self, record: ImportRecord, queues: Sequence[str]) -> None:
        """Deal with imports that the key file does not describe. Every row then runs."""
        self._withdraw_all(record, queues)
        if self.keys is not None:
            self.keys.unsettle_all()

    def settle_again(self) -> None:
        """Delete any jobs that a failover has brought back. Call this once the new import's batch has begun.

        A later failover that brings them back also loses that batch, which the feed's state and its next import notice.
        """
        for queue, batch_id in self._emptied:
            self._empty(queue, batch_id)

    def _withdraw_all(self, record: ImportRecord, queues: Sequence[str]) -> None:
        for found in list_imports(self.store, queues, MAX_SEARCHED):
            if found.record.has_same_source(record) and (found.queue, found.id) not in self._emptied:
                self._withdraw(found, may_be_reading=found.state == "reading")

    def _first_doubtful_job(self, last: LastImport) -> int | None:
        """Return the number of the first job that may not have completed, although it has not been identified."""
        if last.stats is None:
            return 0 if self._may_have_lost_jobs(last) else None
        [before, *_] = last.stats.batches
        batch = before if self.is_dry_run else self.store.batch(before.queue, before.id)
        if batch is None or batch.total != batch.completed + self._identified or count_lost_jobs(last.stats):
            return 0
        return None if last.stats.record.end == "done" else batch.total

    def _may_have_lost_jobs(self, last: LastImport) -> bool:
        """Judge an import whose counts have expired by the totals of its queue."""
        if not last.state.finished or last.removals.reason:
            return True
        for queue, before in last.state.baseline.items():
            now = self.store.stats(queue).totals
            if any(now[name] != before[name] for name in _FAILED_TOTALS):
                return True
        return False

    def _withdraw(self, found: ImportStats, *, may_be_reading: bool) -> None:
        has_jobs = any(batch.pending or batch.dead for batch in found.batches)
        if found.record.end == "done" and not has_jobs:
            return
        if self.is_dry_run:
            self._preview(found)
            return
        found.record.is_replaced = True
        # A full store stops any other importer too, and deleting the jobs frees memory.
        with suppress(StoreFull):
            found.record.save(self.store)
            if may_be_reading:
                mark_as_cancelled(self.store, found.id)
        for batch in found.batches:
            # Closing stops an importer on another host. After one that has stopped, it would only call `on_complete`
            # for a part of the file, with counts that show no failure.
            if may_be_reading or found.record.end == "done":
                self.store.close_batch(batch.queue, batch.id)
            self._empty(batch.queue, batch.id)
            self._emptied.append((batch.queue, batch.id))

    def _preview(self, found: ImportStats) -> None:
        """Mark the records as a real run would, if no job ended meanwhile."""
        for batch in found.batches:
            for state in (State.DELAYED, State.PENDING):
                for job in self._jobs(batch.queue, batch.id, state):
                    self._note(job, batch.id)
            # Workers change these counts during the scan, but not those of the dead and cancelled jobs.
            self._identified = batch.pending
            for job in self._jobs(batch.queue, batch.id, State.DEAD):
                self._note(job, batch.id)

    def _empty(self, queue: str, batch_id: str) -> None:
        """Delete a batch's waiting and dead jobs, and wait for its running ones. None can run after that."""
        orphans: set[str] = set()
        awaited = ""
        pause_s = FULL_PAUSE_S
        while (before := self.store.batch(queue, batch_id)) is not None:
            active = list(self._jobs(queue, batch_id, State.ACTIVE)) if before.pending else []
            has_deleted = self._delete_jobs(before, active)
            running = self._cancel_orphans(queue, batch_id, active, orphans)
            # A scan can miss a job that changes its state, so only the counts show that none is left.
            if has_deleted or self.store.batch(queue, batch_id) != before:
                continue
            if not running and before.pending <= _count_rows(active, batch_id):
                return
            if running and all(job.id != awaited for job in running):
                awaited = running[0].id
                self.on_wait(running[0])
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, _MAX_PAUSE_S)

    def _delete_jobs(self, batch: BatchStats, active: list[Job]) -> bool:
        """Delete the waiting and dead jobs that one scan finds. Return whether there were any."""
        states = [State.DELAYED, State.PENDING] if batch.pending > _count_rows(active, batch.id) else []
        if batch.dead:
            # This comes last, because a dead job can hold back the rest of its sequence.
            states.append(State.DEAD)
        has_deleted = False
        for state in states:
            found = self._jobs(batch.queue, batch.id, state)
            for jobs in chunked(found, lambda job: size_in_batch(job.id, batch.id), max_bytes=_MAX_ROWS):
                deleted = set(self.store.purge_ids(batch.queue, state, [job.id for job in jobs]))
                for job in jobs:
                    if job.id in deleted:
                        self._note(job, batch.id)
                has_deleted |= bool(deleted)
        return has_deleted

    def _cancel_orphans(self, queue: str, batch_id: str, active: list[Job], orphans: set[str]) -> list[Job]:
        """Cancel the active jobs whose pool has died, so that the next one does not retry them. Return the others."""
        if not active:
            return []
        now_ms, lease_ends = self.store.leases(queue)
        running = []
        for job in active:
            if lease_ends.get(job.worker, 0) > now_ms:
                running.append(job)
            elif job.id not in orphans:
                self.store.cancel(queue, [job.id])
                orphans.add(job.id)
                self._note(job, batch_id)
        return running

    def _jobs(self, queue: str, batch_id: str, state: State) -> Iterator[Job]:
        return Scan(self.store, [queue], [state], Selection(batch=batch_id)).decoded()

    def _note(self, job: Job, batch_id: str) -> None:
        """Mark the records of a job that will never run."""
        rows = unpacked(job)
        self.replaced += len(rows)
        if self.keys is None:
            return
        known = self.keys.unsettle_jobs(self.key.of_job(row.kwargs) for row in rows)
        # A pack that has started can count twice in its batch.
        is_started_pack = job.attempts and rows != [job]
        if known == len(rows) and not is_started_pack:
            self._identified += size_in_batch(job.id, batch_id)


def _count_rows(jobs: Sequence[Job], batch_id: str) -> int:
    return sum(size_in_batch(job.id, batch_id) for job in jobs)
