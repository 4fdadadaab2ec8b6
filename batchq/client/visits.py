"""Makes a listing examine each job once, and end, although workers and the caller change the queue meanwhile."""

import time
from collections import defaultdict

from batchq.core.formats.states import State
from batchq.core.reporting.selection import Outline
from batchq.core.storage.store import Store


def newer_times(began_ms: int, now_ms: int) -> range:
    """Return the times of jobs that are newer than a scan. A future time only means that the clock was set back."""
    return range(began_ms + 1, now_ms + 1)


class _IdSet:
    """A set of job ids, in about a quarter of the memory of a `set`. A listing may examine millions."""

    _BUCKETS = 1 << 16

    def __init__(self) -> None:
        self._buckets: defaultdict[int, str] = defaultdict(lambda: "\n")

    def add(self, job_id: str) -> bool:
        """Return whether the id is new."""
        index = hash(job_id) % self._BUCKETS
        if f"\n{job_id}\n" in self._buckets[index]:
            return False
        self._buckets[index] += f"{job_id}\n"
        return True


class Visits:
    """The jobs of one queue and state that a listing has examined."""

    def __init__(self, store: Store, queue: str, state: State) -> None:
        self._store = store
        self._queue = queue
        self._state = state
        self._seen = _IdSet()
        self._began_ms: int | None = None
        self._initial_ids: set[str] | None = None

    def exclude_later_jobs(self) -> None:
        """Leave out the jobs that are enqueued after the first call of this method."""
        if self._began_ms is not None:
            return
        self._began_ms = self._now_ms()
        # Later jobs must get a later millisecond. That fails if a test has stopped the clock.
        time.sleep(0.001)
        if self._now_ms() == self._began_ms:
            self._initial_ids = set(self._store.monitor().ids(self._queue, self._state))

    def unvisited(self, page: list[Outline]) -> list[Outline]:
        """Return the jobs of a page that are still to be examined, and remember them."""
        return [one for one in self._without_later_jobs(page) if self._seen.add(one.id)]

    def _without_later_jobs(self, page: list[Outline]) -> list[Outline]:
        if self._initial_ids is not None:
            return [one for one in page if one.id in self._initial_ids]
        if self._began_ms is None or all(one.enqueued_ms <= self._began_ms for one in page):
            return page
        later_ms = newer_times(self._began_ms, self._now_ms())
        return [one for one in page if one.enqueued_ms not in later_ms]

    def _now_ms(self) -> int:
        """Read the clock that gives the queue's jobs their times. In a Cluster, `Store.now_ms` may read another."""
        return self._store.enqueued_total(self._queue).read_ms
