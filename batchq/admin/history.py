"""The history of queue statistics, kept in the store as two ring buffers per queue.

Samples hold running totals, so any number of masters can write them, and a missed sample loses no jobs from a chart.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

from batchq.core.store import Store
from batchq.errors import InternalError, StoreDenied, StoreError, StoreUnavailable
from batchq.job import QueueStats


class Ring(NamedTuple):
    step_ms: int
    slots: range

    def slot(self, at_ms: int) -> int:
        return self.slots[at_ms // self.step_ms % len(self.slots)]


HOUR, DAY = Ring(10_000, range(360)), Ring(300_000, range(360, 648))
#: A chart has a gap where samples are more than this many steps apart.
MAX_GAP = 6
#: The number of queues that a master samples before it returns to its other tasks.
QUEUES_AT_ONCE = 20


class Sample(NamedTuple):
    at_ms: int
    completed: int
    #: Retries and deaths.
    failed: int
    pending: int

    @classmethod
    def of(cls, stats: QueueStats, at_ms: int) -> Sample:
        totals = stats.totals
        return cls(at_ms, totals["completed"], totals["retried"] + totals["dead"], stats.counts["pending"])

    def rates_since(self, earlier: Sample) -> tuple[float, float] | None:
        """Return completions and failures per second, or None if the totals were reset."""
        seconds = (self.at_ms - earlier.at_ms) / 1000
        completed, failed = self.completed - earlier.completed, self.failed - earlier.failed
        return (completed / seconds, failed / seconds) if seconds > 0 and min(completed, failed) >= 0 else None


def read_samples(store: Store, queue: str, slots: range) -> list[Sample]:
    """Return the valid samples, oldest first."""
    samples = []
    for stored in store.monitor().samples(queue, slots):
        with suppress(TypeError, ValueError):
            samples.append(Sample(*map(int, stored.split()[:4])))
    return sorted(samples)


def record(store: Store, queue: str) -> None:
    """Sample a queue, unless another master has already done so in this step."""
    now_ms = store.now_ms()
    slot, step = HOUR.slot(now_ms), now_ms // HOUR.step_ms
    if not any(one.at_ms // HOUR.step_ms == step for one in read_samples(store, queue, range(slot, slot + 1))):
        sample = b"%d %d %d %d" % Sample.of(store.stats(queue), now_ms)
        store.monitor().save_sample(queue, (slot, DAY.slot(now_ms)), sample)


class Recorder:
    """Samples every queue, including those that no pool serves. Times are on the monotonic clock."""

    def __init__(self, store: Store, now: float) -> None:
        self._store = store
        self._due_at = now + HOUR.step_ms / 1000
        self._remaining: list[str] = []

    def run(self, now: float) -> None:
        """Take the samples that are due. Errors are ignored, because another pool's queue must not stop this pool."""
        try:
            if not self._remaining and now >= self._due_at:
                step_s = HOUR.step_ms / 1000
                self._due_at = now + step_s - (now - self._due_at) % step_s
                self._remaining = self._store.queues()
            for _ in self._remaining[:QUEUES_AT_ONCE]:
                record(self._store, self._remaining.pop())
        except (StoreError, InternalError) as error:
            if isinstance(error, StoreUnavailable) and not isinstance(error, StoreDenied):
                self._remaining.clear()


@dataclass(frozen=True, slots=True)
class Series:
    """One value per step, summed over queues. None means that nothing was recorded."""

    start_ms: int
    step_ms: int
    throughput: list[float | None]
    failures: list[float | None]
    backlog: list[float | None]


def combine(queues: Iterable[list[Sample]], step_ms: int, steps: int, now_ms: int) -> Series:
    # The current step is left out, because only some queues may have been sampled in it.
    first = (now_ms - HOUR.step_ms) // step_ms - steps + 1
    series = Series(first * step_ms, step_ms, [None] * steps, [None] * steps, [None] * steps)
    for samples in queues:
        for before, after in pairwise(samples):
            start, end = before.at_ms // step_ms - first, after.at_ms // step_ms - first
            if end - start > MAX_GAP or (rates := after.rates_since(before)) is None:
                continue
            for index in range(max(0, start + 1), min(steps, end + 1)):
                series.throughput[index] = (series.throughput[index] or 0) + rates[0]
                series.failures[index] = (series.failures[index] or 0) + rates[1]
                series.backlog[index] = (series.backlog[index] or 0) + after.pending
    return series
