"""Checks a job's deadline just before its handler starts, by the store's clock."""

from collections.abc import Sequence
from contextlib import suppress

from batchq.core.formats.record import any_deadline
from batchq.core.jobs.attempt import Prepared
from batchq.core.storage.store import Store
from batchq.core.util.clock import Clock
from batchq.errors import StoreError
from batchq.job import Claim


class Deadlines:
    """Keeps the offset between this host's clock and the store's, so that a check needs no round trip."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._offset_ms = 0

    def sync(self, store: Store, claims: Sequence[Claim]) -> None:
        """Update the offset if one of the claims has a deadline."""
        if any_deadline([claim.row for claim in claims]):
            # The claims must reach the worker even if this fails.
            with suppress(StoreError):
                self._offset_ms = store.estimate_now_ms(claims[0].queue) - self._local_ms()

    def _local_ms(self) -> int:
        return self._clock.now_us() // 1000

    def now_ms(self) -> int:
        return self._local_ms() + self._offset_ms

    def has_passed(self, job: Prepared) -> bool:
        return job.deadline_ms is not None and job.deadline_ms <= self.now_ms()
