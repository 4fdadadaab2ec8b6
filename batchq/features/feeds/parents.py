"""Tells a feed whether the feeds in its `after` have added or removed records since its rows last ran.

Each feed has one stamp that changes with its additions, and one that changes with its removals. An import notes the
stamps of its parents before it chooses its rows, so any later change of theirs leaves the feed behind.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import batched
from typing import Any

from batchq.client.scan import Scan
from batchq.core.formats.states import State
from batchq.core.reporting.selection import Selection
from batchq.core.storage.store import MAX_JOBS, Store
from batchq.features.feeds.progress import Progress, describe_failures
from batchq.features.feeds.record import FeedRecord, read_records
from batchq.features.imports.reports.queries import ImportStats
from batchq.features.imports.stored.directory import hash_of
from batchq.job import random_name


@dataclass(slots=True)
class Parents:
    """The feeds that a feed follows, including their own parents."""

    feeds: list[FeedRecord] = field(default_factory=list)
    #: Those that have had no file yet, or whose import has not ended.
    awaited: list[FeedRecord] = field(default_factory=list)
    #: The awaited ones that have jobs, with their import.
    unfinished: list[tuple[FeedRecord, ImportStats]] = field(default_factory=list)
    #: The stamps of all of them together.
    additions: str = ""
    removals: str = ""

    def are_ahead_of(self, feed: FeedRecord) -> bool:
        return bool(self.feeds) and (self.additions, self.removals) != (feed.followed_additions, feed.followed_removals)


def read_parents(store: Store, feed: FeedRecord) -> Parents:
    if not feed.after:
        return Parents()
    records = read_records(store, feed.after)
    return parents_of(feed, {one.id: one for one in records}, Progress(store, records))


def parents_of(feed: FeedRecord, by_id: Mapping[str, FeedRecord], progress: Progress) -> Parents:
    parents = Parents([by_id[feed_id] for feed_id in sorted(feed.after) if feed_id in by_id])
    for parent in parents.feeds:
        found = progress.last_import(parent)
        if found is not None and (found.waiting or found.state == "reading"):
            parents.unfinished.append((parent, found))
        outcome = _outcome(parent, found)
        if parent.applied is None or progress.is_reading(parent) or (found is not None and found.waiting):
            parents.awaited.append(parent)
            outcome = "awaited"
        # A requeued job adds or removes its record without a new import, but it changes the outcome.
        parents.additions = hash_of([parents.additions, parent.addition_stamp, outcome])
        parents.removals = hash_of([parents.removals, _removal_stamp(parent), outcome if parent.has_removed else ""])
    return parents


def repeat_removals(store: Store, feed: FeedRecord, handlers: Mapping[str, str | None]) -> None:
    """Requeue the dead removals of the parents' tables, once after each change that may have freed their records.

    `handlers` has the `on_removed` of each parent, by id.
    """
    applied = feed.applied
    if applied is None or feed.restored_ms or not (applied["removed"] or applied["changed"]):
        return
    parents = [one for one in read_records(store, feed.after) if one.table is not None]
    if not parents:
        return
    progress = Progress(store, [feed, *parents])
    own = progress.last_import(feed)
    # The feed's own dead removals complete later, once its children have freed their records.
    freed = f"{applied['signature']} {feed.restore_id} {own.dead if own else 0}"
    if freed == feed.freed or progress.is_reading(feed) or (own is not None and own.waiting):
        return
    for parent in parents:
        _requeue_dead_removals(store, parent, progress, handlers.get(parent.id))
    feed.save(store, {"freed": freed})


def _requeue_dead_removals(store: Store, parent: FeedRecord, progress: Progress, on_removed: str | None) -> None:
    found = progress.last_import(parent)
    if found is None or not found.dead or progress.is_reading(parent):
        return
    dead = Scan(store, [found.queue], [State.DEAD], Selection(batch=found.id)).decoded()
    ids = [job.id for job in dead if job.job == on_removed]
    for part in batched(ids, MAX_JOBS, strict=False):
        store.requeue(found.queue, part)


def _outcome(parent: FeedRecord, found: ImportStats | None) -> str:
    """Return "" if the parent's jobs have all completed, and otherwise a text that changes whenever one runs again."""
    if found is None:
        return ", ".join(parent.failures)
    if failures := describe_failures(found):
        return f"{failures} {found.batches[0].ended_ms}"
    return ""


def _removal_stamp(feed: FeedRecord) -> str:
    # A host with 0.21.0 drops the stamps, so any of its imports counts as a removal.
    if not feed.removal_stamp and feed.applied is not None:
        return str(feed.applied["import_id"])
    return feed.removal_stamp


def stamps_after_import(feed: FeedRecord, parents: Parents, *, may_add: bool, may_remove: bool) -> dict[str, Any]:
    """Return the fields of a feed's record for an import that has seen these parents."""
    return {
        "addition_stamp": random_name() if may_add else feed.addition_stamp,
        "removal_stamp": random_name() if may_remove else _removal_stamp(feed),
        "has_removed": may_remove,
        "followed_additions": parents.additions,
        "followed_removals": parents.removals,
    }
