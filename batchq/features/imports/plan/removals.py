"""Finds out whether rows that the digests show as enqueued were removed from the store before they ran.

An import of changed rows leaves out rows that are waiting or dead in earlier imports. It lists those imports in the
directory, so that the next comparison checks them too.
"""

from dataclasses import dataclass, field
from typing import NamedTuple

from batchq.core.storage.store import RetentionPeriods, Store
from batchq.features.imports.reports.queries import ImportStats, find_generation, was_cancelled
from batchq.features.imports.stored.directory import Directory
from batchq.features.imports.stored.state import ImportState, import_id
from batchq.stores import dead_rows


class EarlierImport(NamedTuple):
    """These fields of its `ImportState` are stored as a JSON list."""

    lane: str
    queues: list[str] | None
    baseline: dict[str, dict[str, int]]


@dataclass(slots=True)
class Removals:
    #: Whether the store has lost the last import.
    is_lost: bool = False
    #: The id of an import with cancelled or purged jobs.
    cancelled_id: str = ""
    #: The id of an import with dead jobs that `dead_limit` has deleted.
    over_limit_id: str = ""
    #: Whether the counts of an import have expired, and its queue has had jobs removed that may have been its own.
    is_possible: bool = False
    #: The imports whose rows can still be removed.
    waiting: list[EarlierImport] = field(default_factory=list)
    #: Those among them that have dead rows, newest first.
    with_dead_rows: list[ImportStats] = field(default_factory=list)

    @property
    def reason(self) -> str:
        """Why rows may never have run, or ""."""
        if self.is_lost:
            return "the store no longer knows the last import, so its rows may not have run"
        if self.cancelled_id:
            return f"jobs of the import {self.cancelled_id} were cancelled or purged"
        if self.over_limit_id:
            return f"dead jobs of the import {self.over_limit_id} were deleted by dead_limit"
        return ""

    def check(self, store: Store, earlier: EarlierImport, stats: ImportStats | None) -> None:
        earlier_id = import_id(earlier.lane) if stats is None else stats.id
        if dead_rows.were_deleted(store, earlier_id):
            self.over_limit_id = earlier_id
        if stats is not None and stats.dead:
            self.with_dead_rows.append(stats)
        if stats is None:
            if was_cancelled(store, earlier_id):
                self.cancelled_id = earlier_id
            for queue, totals in earlier.baseline.items():
                self.is_possible |= _count_removed(store.stats(queue).totals) > _count_removed(totals)
        elif stats.cancelled > 0 or stats.state in ("cancelled", "replaced"):
            self.cancelled_id = stats.id
        elif stats.waiting:
            self.waiting.append(earlier)
        elif stats.dead:
            # Its jobs have ended, so later cancellations in its queue are no reason for a warning.
            self.waiting.append(earlier._replace(baseline={}))


def find_removals(directory: Directory, last: ImportState, stats: ImportStats | None, *, is_lost: bool) -> Removals:
    store = directory.producer.store
    removals = Removals(is_lost)
    removals.check(store, EarlierImport(last.lane, last.queues, last.baseline), stats)
    if not last.compared_with:
        return removals
    # There is no list if nothing was waiting, or if a release before 0.8.0 made the comparison.
    for entry in directory.get("waiting", last.lane) or [(last.compared_with, last.queues, {})]:
        earlier = EarlierImport(*entry)
        removals.check(store, earlier, find_generation(store, earlier.lane, earlier.queues))
    return removals


def save_waiting(directory: Directory, new: ImportState, last: ImportState, removals: Removals) -> None:
    """Save the earlier imports that still have unfinished jobs, for the next comparison.

    Each list repeats most of the one before it, so only the last two are kept.
    """
    if removals.waiting:
        directory.put("waiting", new.lane, list(map(list, removals.waiting)))
        # The last import's list is read again if this one stops early. The list before that is no longer needed.
        if last.compared_with:
            directory.put("waiting", last.compared_with, None)


def has_lost(
    store: Store, last: ImportState, stats: ImportStats | None, stored: ImportState | None, group: object
) -> bool:
    """Tell a loss of data from the expiry of the counts. `stored` is the directory's state for the caller's `group`."""
    if stats is not None:
        # The store was restored to a time at which the file was still being read.
        return last.finished and stats.record.end not in ("done", "cancelled")
    if not last.rules.has_digests:
        # Such an import may never have had a record.
        return False
    age_ms = store.estimate_now_ms(str(last.options["queue"])) - last.began_ms
    can_have_expired = age_ms >= RetentionPeriods().batch_keep_ms
    if stored is not None and stored.lane == last.lane:
        # In a cluster, a queue can be lost without the directory.
        return not can_have_expired and any(
            store.stats(queue).totals["enqueued"] < max(1, totals["enqueued"])
            for queue, totals in last.baseline.items()
        )
    was_listed = last.rules.is_in_directory and last.group == group
    was_replaced = stored is not None and stored.began_ms > last.began_ms
    return not can_have_expired or (was_listed and not was_replaced)


def _count_removed(totals: dict[str, int]) -> int:
    return totals.get("cancelled", 0) + totals.get("purged", 0)
