"""The places of woken jobs in the queue. lua/lib/places.lua has the same rules.

A limiter wakes a list of 1 to 100 jobs. If every list went to the back, a lock would start one job for each 100 of a
circuit's backlog. A long list therefore leaves a gap behind each of its jobs, and the jobs of short lists fill the
first gaps. Each gap is used once, so the long list keeps at least half of the starts. Long lists do not mix, so batch
handlers get their jobs together.
"""

from collections.abc import Iterable
from itertools import pairwise

from batchq.spool.engine.database import QueueTransaction

MAX_SHORT_LIST = 10
#: Only this many woken jobs are searched for a gap, which bounds the work in a queue with many keys.
SEARCHED = 40
#: A place's remainder by the stride shows whether a gap follows it.
_STRIDE = 4
_BEFORE_GAP = 1


def at_back(tx: QueueTransaction, count: int, origin: int) -> range:
    """Reserve places for a list behind all woken jobs, whose places count up from `origin`."""
    last_used = tx.counters["tail"]
    tx.counters["tail"] += _STRIDE * (count + 1)
    first = origin + last_used - last_used % _STRIDE + _STRIDE
    if count > MAX_SHORT_LIST:
        first += _BEFORE_GAP
    return range(first, first + _STRIDE * count, _STRIDE)


def first_gap(used: Iterable[int]) -> int | None:
    """Return the first gap between these ascending places of woken jobs."""
    for place, following in pairwise(used):
        if place % _STRIDE == _BEFORE_GAP and following > place + 1:
            return place + 1
    return None
