"""The history of queue statistics, kept in the store as two ring buffers per queue.

Samples hold running totals, so any number of masters can write them, and a missed sample loses no jobs from a chart.
"""

from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

from batchq.core.storage.store import Store, is_outage
from batchq.errors import InternalError, StoreDenied, StoreError
from batchq.job import QueueStats


class Ring(NamedTuple):
    """A ring buffer with one sample for each step of time. A new step overwrites the oldest."""

    step_ms: int
    slots: range

    def step(self, at_ms: int) -> int:
        return at_ms // self.step_ms

    def slot(self, at_ms: int) -> int:
        return self.slots[self.step(at_ms) % len(self.slots)]


HOUR = Ring(step_ms=10_000, slots=range(360))
DAY = Ring(step_ms=300_000, slots=range(360, 648))
#: A chart has a gap where samples are more than this many steps apart.
MAX_GAP = 6
#: With more queues than this, those that are empty and unchanged are sampled only every IDLE_STEPS steps.
MANY_QUEUES = 20
IDLE_STEPS = MAX_GAP - 1
#: The number of queues that are sampled together.
_GROUP_SIZE = 20
_BASELINE = b" baseline"


class QueueSample(NamedTuple):
    at_ms: int
    completed: int
    #: Retries and deaths.
    failed: int
    #: This includes the jobs that wait for a limit.
    pending: int
    #: It comes from `record_baseline`, so its time and its pending jobs were not measured.
    is_baseline: bool = False

    @classmethod
    def of(cls, stats: QueueStats, at_ms: int) -> QueueSample:
        totals = stats.totals
        waiting = stats.counts["pending"] + stats.limited
        return cls(at_ms, totals["completed"], totals["retried"] + totals["dead"], waiting)

    def encode(self) -> bytes:
        numbers = b"%d %d %d %d" % (self.at_ms, self.completed, self.failed, self.pending)
        return numbers + _BASELINE if self.is_baseline else numbers

    def rates_since(self, earlier: QueueSample) -> tuple[float, float] | None:
        """Return completions and failures per second, or None if the totals were reset."""
        seconds = (self.at_ms - earlier.at_ms) / 1000
        completed = self.completed - earlier.completed
        failed = self.failed - earlier.failed
        if seconds <= 0 or completed < 0 or failed < 0:
            return None
        return completed / seconds, failed / seconds

    def is_idle_since(self, earlier: QueueSample) -> bool:
        """Return whether the queue was empty both times, and no attempt ended in between."""
        if self.pending or earlier.pending:
            return False
        return self.completed == earlier.completed and self.failed == earlier.failed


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


def recent_samples(store: Store, queue: str, now_ms: int, within_ms: int) -> list[QueueSample]:
    """Return the samples of a period that is shorter than an hour, oldest first."""
    first, last = HOUR.slot(now_ms - within_ms), HOUR.slot(now_ms)
    slots = range(first, last + 1) if first <= last else HOUR.slots
    return [one for one in read_samples(store, queue, slots) if 0 <= now_ms - one.at_ms <= within_ms]


def record(store: Store, *queues: str) -> dict[str, QueueSample]:
    """Sample queues. A sample replaces any that another master has taken in this step."""
    samples = {}
    writes = []
    for queue, levels in zip(queues, store.levels(queues), strict=True):
        now_ms = store.estimate_now_ms(queue)
        samples[queue] = QueueSample(now_ms, levels.completed, levels.failed, levels.pending + levels.limited)
        slots = (HOUR.slot(now_ms), DAY.slot(now_ms))
        writes.append((queue, slots, samples[queue].encode()))
    store.save_samples(writes)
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
        # The slot may still hold a sample from an earlier turn of the ring.
        stored_steps = {ring.step(one.at_ms) for one in stored}
        if ring.step(baseline.at_ms) not in stored_steps:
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
        """Take one step's samples, and yield between groups of queues. The `active` queues are never skipped."""
        self._step += 1
        queues = self._store.queues()
        has_many_queues = len(queues) > MANY_QUEUES
        due = []
        for position, queue in enumerate(queues):
            may_skip = has_many_queues and queue in self._idle and queue not in active
            # Idle queues take turns, so that every step costs about the same.
            has_turn = (self._step + position) % IDLE_STEPS == 0
            if has_turn or not may_skip:
                due.append(queue)
        yield from self._sample_in_groups(due, self._read_work())

    def sample_new_work(self) -> Iterator[None]:
        """Sample only the queues on which the pool has worked since their latest sample."""
        work = self._read_work()
        due = [queue for queue in work if work[queue] != self._sampled_work.get(queue)]
        yield from self._sample_in_groups(due, work)

    def _sample_in_groups(self, queues: Sequence[str], work: Mapping[str, Work]) -> Iterator[None]:
        for start in range(0, len(queues), _GROUP_SIZE):
            yield from self._sample_group(queues[start : start + _GROUP_SIZE], work)

    def _sample_group(self, queues: Sequence[str], work: Mapping[str, Work]) -> Iterator[None]:
        """Skip a queue that fails, because it may be another pool's. Only an outage of the whole store is raised."""
        try:
            samples = record(self._store, *queues)
            yield from self._track_work(samples, work)
        except (StoreError, InternalError) as error:
            if is_outage(error) and not isinstance(error, StoreDenied):
                raise
            yield
            if len(queues) > 1:
                # One queue fails its whole group, so try each alone.
                for queue in queues:
                    yield from self._sample_group([queue], work)
        else:
            self._track_idle_queues(samples)
            yield

    def _track_work(self, samples: Mapping[str, QueueSample], work: Mapping[str, Work]) -> Iterator[None]:
        """Remember the work that the samples include, and record a baseline for the pool's first work on a queue."""
        for queue in samples.keys() & work.keys():
            if queue not in self._sampled_work:
                record_baseline(self._store, queue, samples[queue], work[queue])
                yield
            self._sampled_work[queue] = work[queue]

    def _track_idle_queues(self, samples: Mapping[str, QueueSample]) -> None:
        for queue, sample in samples.items():
            previous = self._last.get(queue, sample)
            if sample.is_idle_since(previous):
                self._idle.add(queue)
            else:
                self._idle.discard(queue)
            self._last[queue] = sample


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
    """Sum the samples of all queues over the latest `steps` steps."""
    # While a master runs, the current step is left out, because only some queues may have been sampled in it.
    end_ms = now_ms - HOUR.step_ms if has_master else now_ms
    first_step = end_ms // step_ms - steps + 1
    series = Series(first_step * step_ms, step_ms, [None] * steps, [None] * steps, [None] * steps)
    for samples in queues:
        for before, after in pairwise(samples):
            before_index = before.at_ms // step_ms - first_step
            after_index = after.at_ms // step_ms - first_step
            rates = after.rates_since(before)
            if rates is None or after_index - before_index > MAX_GAP:
                continue
            completed_per_s, failed_per_s = rates
            # The later sample also fills any missed steps before it, as far as they are on the chart.
            indexes = range(max(0, before_index + 1), min(steps, after_index + 1))
            _add(series.throughput, indexes, completed_per_s)
            _add(series.failures, indexes, failed_per_s)
            _add(series.backlog, indexes, after.pending)
    return series


def _add(values: list[float | None], indexes: range, amount: float) -> None:
    for index in indexes:
        values[index] = (values[index] or 0) + amount
