"""Reads how far the latest imports of feeds have come, and which of their jobs have failed."""

from collections import defaultdict
from collections.abc import Sequence

from batchq.core.storage.store import RetentionPeriods, Store
from batchq.core.util.text import plural
from batchq.errors import QueueUnavailable, StoreCorrupt, StoreVersion
from batchq.features.feeds.record import Changes, FeedRecord, read_records
from batchq.features.imports.reports.queries import SILENT_MS, ImportStats, read_imports

#: An import that has not reached its first job after this long counts as stopped.
_MAX_READING_MS = 3_600_000
_LOST_IMPORT = "the store has lost its jobs"


class Progress:
    """The last import with jobs of each of these feeds. The round trips grow only with the number of queues."""

    def __init__(self, store: Store, feeds: Sequence[FeedRecord]) -> None:
        self.now_ms = store.now_ms()
        self._imports: dict[str, ImportStats] = {}
        #: The queues that cannot be read.
        self.unreadable: set[str] = set()
        ids = defaultdict(set)
        for queue, import_id in filter(None, (feed.record or feed.last_import for feed in feeds)):
            ids[queue].add(import_id)
        for queue in ids:
            try:
                self._imports.update({one.id: one for one in read_imports(store, queue, sorted(ids[queue]))})
            except QueueUnavailable, StoreCorrupt, StoreVersion:
                self.unreadable.add(queue)

    def last_import(self, feed: FeedRecord) -> ImportStats | None:
        """Return None if the store does not have it. Its jobs can still run after a later file has been refused."""
        record = feed.record or feed.last_import
        return self._imports.get(record[1]) if record else None

    def is_reading(self, feed: FeedRecord) -> bool:
        if feed.phase != "reading":
            return False
        found = self.last_import(feed) if feed.record else None
        if found is None:
            return self.now_ms < feed.began_ms + _MAX_READING_MS
        if found.record.end == "done":
            # The importer is about to record that, unless it has been killed.
            return self.now_ms < found.record.updated_ms + SILENT_MS
        return found.state == "reading"

    def failures(self, feed: FeedRecord) -> list[str]:
        """Describe the failed jobs of a feed whose latest file has been read."""
        if (found := self.last_import(feed)) is not None:
            return describe_failures(found)
        if self.now_ms < feed.began_ms + RetentionPeriods().batch_keep_ms:
            return [_LOST_IMPORT]
        return feed.failures


def remember_failures(store: Store) -> None:
    """Copy the failures of each feed's latest import to its record, which does not expire."""
    feeds = [feed for feed in read_records(store) if feed.phase == "read"]
    if not feeds:
        return
    progress = Progress(store, feeds)
    for feed in feeds:
        queue, _ = feed.record or ("", "")
        failures = progress.failures(feed)
        if failures != feed.failures and queue not in progress.unreadable:
            _save_failures(store, feed, failures)


def _save_failures(store: Store, feed: FeedRecord, failures: list[str]) -> None:
    def unless_replaced(stored: FeedRecord) -> Changes:
        return {"failures": failures} if stored.record == feed.record else {}

    feed.update(store, unless_replaced)


def describe_failures(found: ImportStats) -> list[str]:
    """Describe the jobs of an import that have ended without completing."""
    counts = {"dead": found.dead, "cancelled": found.cancelled + found.replaced, "lost": count_lost_jobs(found)}
    failures = [plural(count, f"{kind} job") for kind, count in counts.items() if count]
    if found.record.end != "done" and not failures:
        # The feed's record is ahead, so the store has lost the end of the import.
        return [_LOST_IMPORT]
    return failures


def count_lost_jobs(found: ImportStats) -> int:
    """Count the jobs that a feed's import has enqueued, and that the store has lost."""
    record = found.record
    enqueued = record.rows - record.rejected
    # The removals come before the first row.
    if record.feed and (record.rows or record.end == "done"):
        enqueued += record.feed["removed"]
    return max(0, enqueued - sum(batch.total for batch in found.batches))
