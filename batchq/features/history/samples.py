"""The history of queue statistics, kept in the store as two ring buffers per queue.

Samples hold running totals, so any number of masters can write them, and a missed sample loses no jobs from a chart.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

from batchq.core.store import Store
from batchq.errors import InternalError, QueueUnavailable, StoreDenied, StoreError, StoreUnavailable
from batchq.job import QueueStats


class Ring(NamedTuple):
    step_ms: int
    slots: range

    def slot(self, at_ms: int) -> int:
        return self.slots[at_ms // self.step_ms % len(self.slots)]


HOUR, DAY = Ring(10_000, range(360)), Ring(300_000, range(360, 648))
#: A chart has a gap where samples are more than this many steps apart.
MAX_GAP = 6
#: With more queues than this, those that are empty and unchanged are sampled only every IDLE_STEPS steps.
MANY_QUEUES, IDLE_STEPS = 20, MAX_GAP - 1
_BASELINE = b" baseline"


class QueueSample(NamedTuple):
    at_ms: int
    completed: int
    #: Retries and deaths.
    failed: int
    pending: int
    #: It comes from `record_baseline`, so its time and its pending jobs were not measured.
    is_baseline: bool = False

    @classmethod
    def of(cls, stats: QueueStats, at_ms: int) -> QueueSample:
        totals = stats.totals
        return cls(at_ms, totals["completed"], totals["retried"] + totals["dead"], stats.counts["pending"])

    def encode(self) -> bytes:
        numbers = b"%d %d %d %d" % (self.at_ms, self.completed, self.failed, self.pending)
        return numbers + _BASELINE if self.is_baseline else numbers

    def rates_since(self, earlier: QueueSample) -> tuple[float, float] | None:
        """Return completions and failures per second, or None if the totals were reset."""
        seconds = (self.at_ms - earlier.at_ms) / 1000
        completed, failed = self.completed - earlier.completed, self.failed - earlier.failed
        return (completed / seconds, failed / seconds) if seconds > 0 and min(completed, failed) >= 0 else None


class Work(NamedTuple):
    """The attempts that one pool has ended in a queue."""

    completed: int = 0
    failed: int = 0


def read_samples(store: Store, queue: str, slots: range) -> list[QueueSample]:
    """Return the valid samples, oldest first."""
    samples = []
    for stored in store.monitor().samples(queue, slots):
        with suppress(TypeError, ValueError):
            at_ms, completed, failed, pending = map(int, stored.split()[:4])
            samples.append(QueueSample(at_ms, completed, failed, pending, stored.endswith(_BASELINE)))
    return sorted(samples)


def record(store: Store, *queues: str) -> dict[str, QueueSample]:
    """Sample queues. A sample replaces any that another master has taken in this step."""
    levels = zip(queues, store.levels(queues), strict=True)
    samples = {queue: QueueSample(store.estimate_now_ms(queue), *numbers) for queue, numbers in levels}
    store.save_samples(
        [(queue, (HOUR.slot(one.at_ms), DAY.slot(one.at_ms)), one.encode()) for queue, one in samples.items()]
    )
    return samples


def record_baseline(store: Store, queue: str, sample: QueueSample, work: Work) -> None:
    """Store the totals from before a pool's work in the step before `sample`, unless that step has a sample.

    A rate needs two samples, so the charts would otherwise miss a pool's first step, and all of a short run.
    """
    completed = max(0, sample.completed - work.completed)
    failed = max(0, sample.failed - work.failed)
    for ring in (HOUR, DAY):
        baseline = QueueSample(sample.at_ms - ring.step_ms, completed, failed, sample.pending, is_baseline=True)
        slot = ring.slot(baseline.at_ms)
        stored = read_samples(store, queue, range(slot, slot + 1))
        if not any(one.at_ms // ring.step_ms == baseline.at_ms // ring.step_ms for one in stored):
            store.monitor().save_sample(queue, [slot], baseline.encode())


class QueueSampler:
    """Samples every queue, including those that no pool serves. `read_work` returns the pool's own work by queue."""

    def __init__(self, store: Store, read_work: Callable[[], Mapping[str, Work]] = dict) -> None:
        self._read_work = read_work
        #: The pool's work at the latest sample of each queue on which it has worked.
        self._sampled_work: dict[str, Work] = {}
        self._store = store
        self._step = 0
        self._last: dict[str, QueueSample] = {}
        self._idle: set[str] = set()

    def sample_all(self, active: Container[str] = ()) -> Iterator[None]:
        """Take one step's samples, and yield after each. The `active` queues are never skipped."""
        self._step += 1
        queues, due = self._store.queues(), []
        for number, queue in enumerate(queues):
            is_idle = len(queues) > MANY_QUEUES and queue in self._idle and queue not in active
            if not is_idle or (self._step + number) % IDLE_STEPS == 0:
                due.append(queue)
        yield from self._sample_in_groups(due, self._read_work())

    def sample_new_work(self) -> Iterator[None]:
        """Sample only the queues on which the pool has worked since their latest sample."""
        work = self._read_work()
        due = [queue for queue in work if work[queue] != self._sampled_work.get(queue)]
        yield from self._sample_in_groups(due, work)

    def _sample_in_groups(self, queues: Sequence[str], work: Mapping[str, Work]) -> Iterator[None]:
        for start in range(0, len(queues), MANY_QUEUES):
            yield from self._sample(work, *queues[start : start + MANY_QUEUES])

    def _sample(self, work: Mapping[str, Work], *queues: str) -> Iterator[None]:
        try:
            samples = record(self._store, *queues)
            for queue in samples.keys() & work.keys():
                if queue not in self._sampled_work:
                    record_baseline(self._store, queue, samples[queue], work[queue])
                    yield
                self._sampled_work[queue] = work[queue]
        except (StoreError, InternalError) as error:
            # Another pool's queue must not disturb this pool.
            if isinstance(error, StoreUnavailable) and not isinstance(error, StoreDenied | QueueUnavailable):
                raise
            samples = {}
        for queue, sample in samples.items():
            if not sample.pending and sample[1:] == self._last.get(queue, sample)[1:]:
                self._idle.add(queue)
            else:
                self._idle.discard(queue)
            self._last[queue] = sample
        yield
        for queue in queues if not samples and len(queues) > 1 else ():
            yield from self._sample(work, queue)


@dataclass(frozen=True, slots=True)
class Series:
    """One value per step, summed over queues. None means that nothing was recorded."""

    start_ms: int
    step_ms: int
    throughput: list[float | None]
    failures: list[float | None]
    backlog: list[float | None]


def combine(
    queues: Iterable[list[QueueSample]], step_ms: int, steps: int, now_ms: int, *, has_master: bool = True
) -> Series:
    # While a master runs, the current step is left out, because only some queues may have been sampled in it.
    end_ms = now_ms - HOUR.step_ms if has_master else now_ms
    first = end_ms // step_ms - steps + 1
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
