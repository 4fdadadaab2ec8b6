"""Lets the pools of a large fleet reuse each other's count of the store's metrics.

Every pool is scraped, and a count visits every worker and every pool. Without sharing, the load on the store would
grow with the square of the fleet's size.
"""

import zlib
from collections.abc import Generator, Sequence
from contextlib import suppress
from math import ceil
from typing import TYPE_CHECKING, NamedTuple

from batchq._version import __version__
from batchq.core.storage.store import Store
from batchq.core.util.clock import monotonic
from batchq.core.util.json import orjson
from batchq.errors import StoreError
from batchq.features.metrics import read_metrics
from batchq.stores.lists import SharedLists

if TYPE_CHECKING:
    from prometheus_client.metrics_core import Metric

#: With up to this many pools, every scrape counts for itself.
FEW_POOLS = 8
#: How long after its start a count is reused.
MAX_AGE_MS = 5000
#: Other releases may have other metrics.
_KEY = f"metrics:{__version__}"


class _Period(NamedTuple):
    """When a count was made, by the store's clock."""

    began_ms: int
    ended_ms: int


class SharedMetrics:
    """A pool shares counts only while its own latest one found a large fleet, and could read everything."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._is_sharing = False
        #: The latest count that this pool has served.
        self._served = _Period(0, 0)

    def read(self, lists: SharedLists, *, may_reuse: bool) -> Generator[bytes, None, list[Metric]]:
        """Return `read_metrics` for all queues, or a recent count by any pool. Raises StoreError."""
        if may_reuse and self._is_sharing and (families := self._reuse()):
            return families
        self._is_sharing = False
        began = monotonic()
        families = yield from read_metrics(self._store, lists=lists)
        has_many_pools = len(lists.masters or ()) > FEW_POOLS
        if has_many_pools and not lists.unread and _has_every_queue(families):
            with suppress(StoreError):
                self._share(families, monotonic() - began)
        return families

    def _reuse(self) -> list[Metric] | None:
        with suppress(StoreError, ValueError, TypeError, zlib.error):
            period, families = _unpack(self._store.expiring_value(_KEY))
            is_recent = 0 <= self._store.now_ms() - period.began_ms <= MAX_AGE_MS
            # Prometheus takes a counter that goes back for one that has restarted.
            is_in_order = period == self._served or period.began_ms >= self._served.ended_ms
            if is_recent and is_in_order:
                self._served = period
                return families
        return None

    def _share(self, families: Sequence[Metric], lasted_s: float) -> None:
        now_ms = self._store.now_ms()
        self._served = _Period(now_ms - ceil(lasted_s * 1000), now_ms)
        self._is_sharing = True
        self._store.save_expiring_value(_KEY, _pack(self._served, families), MAX_AGE_MS)


def _has_every_queue(families: Sequence[Metric]) -> bool:
    [queue_up] = (family for family in families if family.name == "batchq_queue_up")
    return all(sample.value for sample in queue_up.samples)


def _pack(period: _Period, families: Sequence[Metric]) -> bytes:
    packed = []
    for family in families:
        samples = [(sample.name, sample.labels, sample.value) for sample in family.samples]
        packed.append((family.name, family.documentation, family.type, samples))
    # Every replica and append-only file gets a copy.
    return zlib.compress(orjson.dumps((*period, packed)))


def _unpack(data: bytes) -> tuple[_Period, list[Metric]]:
    from prometheus_client.metrics_core import Metric

    began_ms, ended_ms, packed = orjson.loads(zlib.decompress(data))
    families = []
    for name, documentation, kind, samples in packed:
        family = Metric(name, documentation, kind)
        for sample in samples:
            family.add_sample(*sample)
        families.append(family)
    return _Period(began_ms, ended_ms), families
