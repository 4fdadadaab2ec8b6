"""Dead jobs stay for weeks, and no setting limits their number by default, so they can be what fills a store."""

from contextlib import suppress
from math import inf
from weakref import WeakKeyDictionary

from batchq.core.storage.store import Store
from batchq.core.util.clock import monotonic
from batchq.core.util.text import plural
from batchq.errors import StoreError, StoreFull

#: A full store may refuse many calls a second, so a count is reused for this long, and covers this many queues.
_COUNT_S, _MAX_QUEUES = 10.0, 100
#: When each store's dead jobs were counted, and their number.
_counts: WeakKeyDictionary[Store, tuple[float, int]] = WeakKeyDictionary()


def add_dead_jobs(store: Store, error: StoreFull) -> None:
    """Add the number of dead jobs to the error's message, if there are any."""
    counted_at, dead = _counts.get(store, (-inf, 0))
    if monotonic() >= counted_at + _COUNT_S:
        with suppress(StoreError):
            dead = sum(store.stats(queue).counts["dead"] for queue in store.queues()[:_MAX_QUEUES])
        _counts[store] = monotonic(), dead
    if dead and "batchq purge" not in error.args[0]:
        advice = "Requeue them, or delete them with `batchq purge --state dead`"
        error.args = (f"{error.args[0]}. The store has {plural(dead, 'dead job')}. {advice}",)
