"""Each handler's counts and times, kept in the store as ring buffers per queue.

Masters add what their workers have counted to the current slot of each ring. A slot is the JSON of

    [start, {release: [when a pool with it started, {handler: {meter cell: count}}]}]
"""

import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from functools import partial
from itertools import groupby, pairwise
from typing import Any, NamedTuple

from batchq.core.storage.store import Store
from batchq.core.util.json import orjson
from batchq.errors import StoreFull
from batchq.features.history.samples import Ring
from batchq.system.meters import BOUNDS_NS, ENDS, OTHER, Counts, Meters

#: An hour, a day and a week. The slots before these hold the queue's own samples.
RINGS = (Ring(60_000, range(1000, 1061)), Ring(600_000, range(1100, 1245)), Ring(3_600_000, range(1300, 1469)))
MAX_PERIOD_MS = 7 * 86_400_000
#: How often a master tries to change a slot that other masters keep changing.
MAX_TRIES = 10
#: A change in run time is reported only if both releases have this many attempts, and it is at least this large. A
#: smaller ratio can come from the width of the histogram's buckets alone.
MIN_CHANGE_RUNS, MIN_CHANGE_RATIO, MIN_CHANGE_MS = 50, 1.25, 5

_FAILURES = [ENDS.index(end) for end in ("failed", "timed_out", "buried", "crashed")]


class Release(NamedTuple):
    started_ms: int
    cells: dict[str, Counter[int]]


def _parse(stored: bytes) -> tuple[int, dict[str, Release]]:
    """Return a slot's start and its releases. An empty or damaged slot starts at 0."""
    try:
        start_ms, releases = orjson.loads(stored)
        return int(start_ms), {
            name: Release(int(started_ms), {handler: _cells(cells) for handler, cells in handlers.items()})
            for name, (started_ms, handlers) in releases.items()
        }
    except ValueError, TypeError, AttributeError:
        return 0, {}


def _cells(stored: Mapping[str, int]) -> Counter[int]:
    return Counter({int(index): int(count) for index, count in stored.items()})


class Writer:
    def __init__(self, store: Store, meters: Meters, release: str) -> None:
        self._store, self._meters, self._release = store, meters, release
        self._started_at = time.monotonic()
        self._written: dict[tuple[str, str], Counter[int]] = {}

    def changes(self) -> Iterator[tuple[str, Callable[[], None]]]:
        """Yield each queue with new attempts, and a function that stores them."""
        changed: defaultdict[str, dict[str, Counter[int]]] = defaultdict(dict)
        for name, cells in self._meters.rows():
            if name != OTHER and cells is not self._written.get(name):
                changed[name[0]][name[1]] = cells
        return ((queue, partial(self._write, queue, totals)) for queue, totals in changed.items())

    def _write(self, queue: str, totals: Mapping[str, Counter[int]]) -> None:
        now_ms = self._store.estimate_now_ms(queue)
        added = {handler: cells - self._written.get((queue, handler), Counter()) for handler, cells in totals.items()}
        # A write that fails may have been executed, so it is not repeated.
        self._written.update({(queue, handler): cells for handler, cells in totals.items()})
        started_ms = now_ms - int((time.monotonic() - self._started_at) * 1000)
        with suppress(StoreFull):
            for ring in RINGS:
                self._add(queue, ring, now_ms, Release(started_ms, added))

    def _add(self, queue: str, ring: Ring, now_ms: int, added: Release) -> None:
        monitor, slot, start_ms = self._store.monitor(), ring.slot(now_ms), now_ms - now_ms % ring.step_ms
        for _ in range(MAX_TRIES):
            [old] = monitor.samples(queue, range(slot, slot + 1)) or [b""]
            stored_start_ms, releases = _parse(old)
            if stored_start_ms != start_ms:
                releases = {}
            started_ms, handlers = releases.get(self._release) or Release(added.started_ms, {})
            for handler, cells in added.cells.items():
                handlers[handler] = handlers.get(handler, Counter()) + cells
            releases[self._release] = Release(min(started_ms, added.started_ms), handlers)
            new = orjson.dumps((start_ms, releases), default=tuple, option=orjson.OPT_NON_STR_KEYS)
            if monitor.replace_sample(queue, slot, old, new):
                return


def is_beyond_buckets(quantile_ms: float | None) -> bool:
    """Whether a quantile is only a lower bound, because all longer times are counted together."""
    return quantile_ms is not None and quantile_ms >= BOUNDS_NS[-1] / 1e6


@dataclass(frozen=True, slots=True)
class Figures:
    """Describes some attempts. The quantiles are estimates, and None without attempts."""

    count: int
    failures: int
    p50_ms: float | None
    p95_ms: float | None
    wait_p95_ms: float | None
    cpu_ms: float

    @classmethod
    def of(cls, cells: Mapping[int, int]) -> Figures:
        ends, run, wait, cpu_s = Counts.of(cells)
        failures = sum(ends[index] for index in _FAILURES)
        return cls(
            sum(ends), failures, run.quantile_ms(0.5), run.quantile_ms(0.95), wait.quantile_ms(0.95), cpu_s * 1e3
        )


@dataclass(frozen=True, slots=True)
class HandlerSummary:
    queue: str
    handler: str
    total: Figures
    #: For each step of the period; None if there was no attempt.
    series: list[Figures | None]
    #: By release, oldest first.
    releases: dict[str, Figures]

    @property
    def p95_change(self) -> float | None:
        """The p95 run time under the newest release, divided by that under the one before.

        None if there are too few attempts to tell, or the difference is small. A time over an hour counts as one hour.
        """
        last_two = list(self.releases.values())[-2:]
        with_enough_runs = [one for one in last_two if one.count >= MIN_CHANGE_RUNS]
        times = [one.p95_ms for one in with_enough_runs if one.p95_ms]
        if len(times) < 2 or max(times) < max(min(times) * MIN_CHANGE_RATIO, min(times) + MIN_CHANGE_MS):
            return None
        return times[1] / times[0]

    def describe_change(self) -> str:
        """Return `p95_change` as a percentage, or "" if there is none."""
        if (change := self.p95_change) is None:
            return ""
        is_understated = any(is_beyond_buckets(one.p95_ms) for one in list(self.releases.values())[-2:])
        return f"{change - 1:+.0%}" + (" or more" if is_understated else "")

    def as_dict(self) -> dict[str, Any]:
        return asdict(self) | {"p95_change": self.p95_change}


class Deployment(NamedTuple):
    at_ms: int
    release: str


class Report(NamedTuple):
    start_ms: int
    step_ms: int
    #: The most CPU time first.
    handlers: list[HandlerSummary]
    #: Oldest first.
    deployments: list[Deployment]

    def as_dict(self) -> dict[str, Any]:
        handlers, deployments = [one.as_dict() for one in self.handlers], [one._asdict() for one in self.deployments]
        return self._asdict() | {"handlers": handlers, "deployments": deployments}


def summaries(store: Store, queues: Sequence[str], period_ms: int) -> Report:
    """Describe the handlers that ran within the period, which is rounded up to whole steps and is at most a week."""
    ring = next((ring for ring in RINGS if period_ms < ring.step_ms * len(ring.slots)), RINGS[-1])
    now_ms, steps = store.now_ms(), min(-(-period_ms // ring.step_ms) + 1, len(ring.slots))
    start_ms = now_ms - now_ms % ring.step_ms - (steps - 1) * ring.step_ms
    handlers: list[HandlerSummary] = []
    deployments: list[Deployment] = []
    for queue in queues:
        slots = dict(map(_parse, store.monitor().samples(queue, ring.slots)))
        deployments += _deployments([slots[at_ms] for at_ms in sorted(slots)])
        period = [slots.get(start_ms + step * ring.step_ms, {}) for step in range(steps)]
        names: set[str] = set()
        for releases in period:
            for release in releases.values():
                names.update(release.cells)
        handlers += (_summary(queue, name, period) for name in names)
    handlers.sort(key=lambda one: (-one.total.cpu_ms, one.handler, one.queue))
    # Each queue of a pool reports the same deployment.
    distinct = [next(same) for _, same in groupby(sorted(deployments), lambda one: one.release)]
    return Report(start_ms, ring.step_ms, handlers, [one for one in distinct if one.at_ms >= start_ms])


def latest_attempts(store: Store, queue: str, period_ms: int) -> Iterator[dict[str, Figures]]:
    """Yield the handlers' figures for each minute and release, newest first. The period must be under an hour."""
    ring, now_ms = RINGS[0], store.estimate_now_ms(queue)
    first, last = ring.slot(now_ms - period_ms), ring.slot(now_ms)
    ranges = [(first, last + 1)] if first <= last else [(first, ring.slots.stop), (ring.slots.start, last + 1)]
    slots = dict(_parse(stored) for bounds in ranges for stored in store.monitor().samples(queue, range(*bounds)))
    for start_ms in sorted((at_ms for at_ms in slots if at_ms > now_ms - period_ms), reverse=True):
        for release in sorted(slots[start_ms].values(), key=lambda one: -one.started_ms):
            yield {handler: Figures.of(cells) for handler, cells in release.cells.items()}


def _deployments(slots: Sequence[Mapping[str, Release]]) -> Iterator[Deployment]:
    """Yield each release that a slot has and the previous one does not."""
    for before, releases in pairwise([{}, *slots]):
        yield from (Deployment(one.started_ms, name) for name, one in releases.items() if name not in before)


def _summary(queue: str, handler: str, period: Sequence[Mapping[str, Release]]) -> HandlerSummary:
    total: Counter[int] = Counter()
    by_release: dict[str, Counter[int]] = {}
    series = []
    for releases in period:
        step: Counter[int] = Counter()
        for name, release in sorted(releases.items(), key=lambda pair: pair[1].started_ms):
            if cells := release.cells.get(handler):
                step.update(cells)
                # The release that was used last goes last, also after a rollback.
                by_release[name] = by_release.pop(name, Counter()) + cells
        total.update(step)
        series.append(Figures.of(step) if step else None)
    figures = {name: Figures.of(cells) for name, cells in by_release.items()}
    return HandlerSummary(queue, handler, Figures.of(total), series, figures)
