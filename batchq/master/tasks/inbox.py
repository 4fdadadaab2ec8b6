"""The master's tasks for the jobs that are spooled on this host."""

import contextlib
from collections.abc import Collection, Iterator
from functools import partial
from typing import TYPE_CHECKING

from batchq import log
from batchq.core.storage.store import Ingested
from batchq.core.util.clock import monotonic
from batchq.errors import SpoolError, StoreFull
from batchq.master.tasks.base import SLICE_S, Access, Sliced, Task

if TYPE_CHECKING:
    from batchq.spool.drain import Drain
    from batchq.stores.fallback.offline import Offline

#: The most directory entries that one slice of the inbox's drain reads.
INBOX_ENTRIES = 10_000
#: A `--burst` pool stops waiting for another process that holds the inbox's lock and moves no file for this long.
STALLED_S = 30.0


class InboxDrain(Sliced):
    """Enqueues the files in this host's inbox."""

    def __init__(self, access: Access, drain: Drain, interval_s: float, served: Collection[str] = ()) -> None:
        super().__init__(interval_s)
        self._access = access
        self._drain = drain
        self._logged = log.Throttle()
        self._served = served
        #: Whether a served queue may have received jobs since `has_work` last found none.
        self._was_busy = False
        #: The latest change that another process was seen to make, and when the wait for the next one ends.
        self._other_change_ns: int | None = None
        self._stalled_at = 0.0
        access.on_recovery.append(lambda queues: self.start_in(0))

    def slices(self) -> Iterator[None]:
        while (taken := self._access.attempt(self._take_some)) and (any(taken) or self._drain.has_more):
            yield

    def has_work(self) -> bool:
        """Try the inbox now, because the empty queues may have room for files that they refused."""
        self._drain.retry_now()
        taken = self._access.attempt(self._take_some)
        if self._access.is_store_down or (taken is not None and self._is_busy(taken)):
            self.start_in(0)
            return True
        if self._was_busy:
            # The last jobs may have arrived after the caller had checked their queue.
            self._was_busy = False
            return True
        self._log_left()
        return False

    def _is_busy(self, taken: Ingested) -> bool:
        """Return whether the latest run found files moving, and may have left some for the served queues."""
        if self._drain.has_more or self._is_busy_elsewhere():
            return True
        try:
            # Files for other queues may never stop arriving.
            return any(taken) and self._drain.may_have_files_for(self._served)
        except SpoolError:
            # The next run reports it.
            return True

    def _is_busy_elsewhere(self) -> bool:
        """Return whether the latest run found another process moving files."""
        change_ns = self._drain.changed_elsewhere_ns
        if change_ns is None:
            return False
        if change_ns != self._other_change_ns:
            self._other_change_ns = change_ns
            self._stalled_at = monotonic() + STALLED_S
        return monotonic() < self._stalled_at

    def _log_left(self) -> None:
        others = sorted(self._drain.filled_queues.keys() - self._served)
        if others and self._logged.allows("others"):
            why = "Spooled jobs were moved to queues that this pool does not serve, so it has not run them."
            log.event("warning", "burst_spooled", queues=",".join(others[:10]), why=why)
        # An unusable inbox has already been logged.
        with contextlib.suppress(SpoolError):
            files = self._drain.waiting()
            if files and self._logged.allows("left"):
                why = "These files have not been stored, so their jobs have not run. See `batchq spool status`."
                log.event("warning", "burst_spooled", files=files, path=self._drain.path, why=why)

    def _served_calls(self) -> int:
        return sum(calls for queue, calls in self._drain.filled_queues.items() if queue in self._served)

    def _take_some(self) -> Ingested | None:
        calls_before = self._served_calls()
        try:
            taken = self._drain.run(seconds=SLICE_S, entries=INBOX_ENTRIES)
        except StoreFull as error:
            if self._logged.allows("full"):
                log.event("error", "inbox_stands", error=str(error), why="inbox files wait until the store has room")
            return None
        except SpoolError as error:
            if self._logged.allows("unusable"):
                log.event("error", "spool_unusable", error=str(error))
            return None
        self._was_busy |= self._is_busy_elsewhere() or (taken.files > 0 and self._served_calls() > calls_before)
        self._drain.announce_backlog()
        self._logged.reset("unusable")
        if self._logged.reset("full"):
            log.event("warning", "inbox_goes_on")
        if taken.jobs:
            log.event("info", "ingested", files=taken.files, jobs=taken.jobs)
        if taken.bad:
            why = "invalid inbox files; run `batchq spool status` for the reasons"
            log.event("warning", "moved_aside", files=taken.bad, why=why)
        return taken


class InboxCount(Sliced):
    """Finishes the count of a large inbox that the status or the metrics have started."""

    def __init__(self, drain: Drain, interval_s: float) -> None:
        super().__init__(interval_s)
        self._census = drain.census

    def slices(self) -> Iterator[None]:
        # The drain reports an unusable inbox.
        with contextlib.suppress(OSError):
            while self._census.advance():
                yield


class OfflinePool(Task):
    """Runs the `offline` handlers during an outage, and moves their remaining jobs to the store afterwards."""

    runs_while_stopping = False

    def __init__(self, access: Access, offline: Offline) -> None:
        self._access = access
        self._offline = offline
        self._seen_returned = 0

    def run(self) -> None:
        if (since := self._access.outage_since) is not None:
            self._offline.drive(since)
        else:
            self._access.attempt(partial(self._offline.drive, None))

    def has_work(self) -> bool:
        # The last jobs may have arrived after the caller had checked their queue.
        has_returned_more = self._offline.returned != self._seen_returned
        self._seen_returned = self._offline.returned
        return has_returned_more or self._offline.may_return_jobs()

    def before_reload(self) -> None:
        # The new master starts another pool if the outage continues.
        self._offline.stop()

    def before_stop(self) -> None:
        self._offline.stop()
