"""Finds the rows that the store dropped because a job of another handler has their id."""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property

from batchq.core.formats.states import ResultCode
from batchq.core.storage.store import Store
from batchq.features.imports.reports.queries import ImportRecord, ImportStats, list_imports
from batchq.job import NewJob, Results

ID_ADVICE = "Use --id-prefix to keep their ids apart."


@dataclass
class IdCheck:
    store: Store
    queue: str
    record: ImportRecord
    id_prefix: str
    warn: Callable[[str], None]
    #: A correction is never resumed, and its chunks are not those of the record.
    is_correction: bool = False
    #: The last chunk's duplicates whose id may come from another handler, with a description of it.
    doubts: dict[str, str] = field(default_factory=dict)
    _has_warned: bool = False

    def conflicts(self, chunk: int, jobs: list[NewJob], results: Results) -> dict[int, str]:
        """Return the reason to reject each such job, by its position in the chunk."""
        self.doubts = {}
        if results.codes[0] is ResultCode.AGAIN and not self.is_correction:
            # The store does not repeat its first reply.
            bits = int(self.record.conflicts.get(str(chunk), "0"), 16)
            owners = {n: "was taken by another handler" for n in range(bits.bit_length()) if bits >> n & 1}
        else:
            owners = {}
            for n, code in enumerate(results.codes):
                has_taken_id = code is ResultCode.KNOWN and jobs[n].id not in results.holders
                if has_taken_id and (owner := self._owner(jobs[n])):
                    owners[n] = owner
            if owners and not self.is_correction:
                self.record.conflicts[str(chunk)] = f"{sum(1 << n for n in owners):x}"
                self.record.save(self.store)
        return {n: f"the id {jobs[n].id!r} {owner}. {ID_ADVICE}" for n, owner in owners.items()}

    def _owner(self, new: NewJob) -> str:
        if (job := self.store.get(self.queue, new.id)) is not None:
            return "" if job.job == self.record.job else f"belongs to a job of {job.job}"
        # The store remembers the id of a completed job, but not its handler.
        other = next((one for one in self._imports if one.job != self.record.job), None)
        if other is None:
            return ""
        source = f"the import of {other.source}" if self.record.owner.can_see(other.record.owner) else "an import"
        owner = f"may come from {source} for {other.job}"
        if not any(one.job == self.record.job and not one.record.conflicts for one in self._imports):
            return owner
        # Both handlers have imported ids without a conflict, so this is probably a real duplicate.
        self.doubts[new.id] = f"{owner}. {ID_ADVICE}"
        if not self._has_warned:
            self._has_warned = True
            self.warn(f"the id {new.id!r} {owner}, but counts as a duplicate and was NOT enqueued. {ID_ADVICE}")
        return ""

    @cached_property
    def _imports(self) -> list[ImportStats]:
        """The queue's other imports that have enqueued jobs with ids like these."""
        return [
            one
            for one in list_imports(self.store, [self.queue])
            if one.completed + one.waiting
            and one.record.id_prefix == self.id_prefix
            and one.id != self.record.batches[0][1]
        ]
