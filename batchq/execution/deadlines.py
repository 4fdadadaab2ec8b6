"""Checks a job's deadline just before its handler starts, by the store's clock."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from batchq.core.attempt import Prepared
from batchq.core.clock import Clock
from batchq.core.policy import EXPIRES
from batchq.core.store import Store
from batchq.errors import StoreError
from batchq.job import Claim

#: How long a measured offset is used.
SYNC_S = 10.0
_MARKER = EXPIRES.encode()
#: The handler's name ends within this many bytes of a row.
_HEAD_BYTES = 2048


class Deadlines:
    """Keeps the offset between this host's clock and the store's, so that a check needs no round trip."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._offset_ms = 0
        self._sync_at = 0.0

    def sync(self, store: Store, claims: Sequence[Claim]) -> None:
        """Measure the offset if it is out of date and one of the claims has a deadline."""
        if store.traits.kind != "redis" or self._clock.monotonic() < self._sync_at:
            return
        if _MARKER not in b"".join([claim.row[:_HEAD_BYTES] for claim in claims]):
            return
        # The claims must reach the worker even if this fails.
        with suppress(StoreError):
            before_ms, store_ms, after_ms = self._local_ms(), store.now_ms(), self._local_ms()
            # Take the smallest offset that explains the reading, so that a slow reply is not mistaken for clock skew.
            self._offset_ms = store_ms - min(max(store_ms, before_ms), after_ms)
            self._sync_at = self._clock.monotonic() + SYNC_S

    def _local_ms(self) -> int:
        return self._clock.now_us() // 1000

    def now_ms(self) -> int:
        return self._local_ms() + self._offset_ms

    def has_passed(self, job: Prepared) -> bool:
        return job.deadline_ms is not None and job.deadline_ms <= self.now_ms()
