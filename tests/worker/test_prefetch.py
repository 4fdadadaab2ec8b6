"""How many jobs a worker claims at a time, and from which queue."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

import pytest

from batchq.worker.prefetch import MAX_PREFETCH, SINGLE_CLAIMS, SUSTAINED, Prefetch, QueueOrder, Runtimes


@pytest.mark.parametrize(
    ("per_job_ms", "want"), [(0.01, MAX_PREFETCH), (0.5, 100), (5.0, 10), (9.9, 5), (10.0, 1), (20.0, 1), (2000.0, 1)]
)
def test_prefetch_covers_50_ms_of_short_jobs_and_is_one_for_longer_jobs(per_job_ms: float, want: int) -> None:
    """Jobs claimed behind a 20 ms job would be released before it runs, which wastes a round trip."""
    prefetch = Prefetch()
    for _ in range(12):
        prefetch.ran(prefetch.want, prefetch.want * per_job_ms)
    assert prefetch.want == want


def test_jobs_are_claimed_singly_for_a_while_after_one_that_forbids_prefetching():
    prefetch = Prefetch()
    prefetch.suspend()
    sizes = []
    for _ in range(SINGLE_CLAIMS + 1):
        prefetch.ran(prefetch.want, prefetch.want * 0.1)
        sizes.append(prefetch.want)
    assert sizes == [1] * SINGLE_CLAIMS + [MAX_PREFETCH]


def test_overrun_halves_the_prefetch_and_short_jobs_restore_it() -> None:
    prefetch = Prefetch()
    for _ in range(12):
        prefetch.ran(prefetch.want, prefetch.want * 0.1)
    assert prefetch.want == MAX_PREFETCH
    prefetch.ran(MAX_PREFETCH, MAX_PREFETCH * 0.2, overran=True)
    assert prefetch.want == MAX_PREFETCH // 2
    for _ in range(12):
        prefetch.ran(prefetch.want, prefetch.want * 0.1)
    assert prefetch.want == MAX_PREFETCH


@pytest.mark.parametrize(("per_job_ms", "want"), [(0.5, 100), (9.9, 5), (12.0, 4), (20.0, 2), (25.0, 1), (2000.0, 1)])
def test_longer_jobs_are_prefetched_only_under_sustained_load(per_job_ms: float, want: int) -> None:
    """Under sustained load, no idle worker could have run the prefetched jobs."""
    prefetch = Prefetch()
    for _ in range(SUSTAINED + 12):
        prefetch.ran(prefetch.want, prefetch.want * per_job_ms)
    assert prefetch.want == want
    limit = prefetch.short_ms
    prefetch.waited()
    assert prefetch.want == (want if per_job_ms < 10 else 1)
    assert prefetch.short_ms < limit
    prefetch.ran(prefetch.want, prefetch.want * per_job_ms)
    assert prefetch.want == (want if per_job_ms < 10 else 1)


def test_partial_prefetch_ends_sustained_load() -> None:
    prefetch = Prefetch()
    for _ in range(SUSTAINED + 1):
        prefetch.ran(prefetch.want, prefetch.want * 20.0)
    assert prefetch.want == 2
    prefetch.ran(1, 20.0)
    assert prefetch.want == 1


@pytest.mark.parametrize(("per_job_ms", "ahead"), [(0.01, True), (0.19, True), (0.2, False), (10.0, False)])
def test_pipelining_needs_sustained_load_and_very_short_jobs(per_job_ms: float, ahead: bool) -> None:
    prefetch = Prefetch()
    for _ in range(SUSTAINED):
        assert not prefetch.can_pipeline
        prefetch.ran(prefetch.want, prefetch.want * per_job_ms)
    for _ in range(12):
        prefetch.ran(prefetch.want, prefetch.want * per_job_ms)
    assert prefetch.can_pipeline == ahead
    prefetch.ran(1, per_job_ms)
    assert not prefetch.can_pipeline


def test_handler_is_short_if_its_recent_runs_are_below_the_threshold() -> None:
    times = Runtimes()
    assert not times.is_short("h")
    assert not times.is_short("h", 25.0)
    times.ran("h", 15.0)
    assert not times.is_short("h")
    assert times.is_short("h", 25.0)
    times.ran("h", 400.0)
    assert not times.is_short("h", 25.0)
    for _ in range(40):
        times.ran("h", 1.0)
    assert times.is_short("h")


def drawn(
    order: QueueOrder, batch: Mapping[str, int], jobs: int, has: Mapping[str, bool] | None = None
) -> Counter[str]:
    """Count the jobs per queue after drawing `jobs` jobs. `has` says which queues are not empty."""
    found: Counter[str] = Counter()
    while found.total() < jobs:
        queue = order.first([name for name in batch if has is None or has[name]])
        order.record(queue, batch[queue])
        found[queue] += batch[queue]
    return found


@pytest.mark.parametrize("batch", [{"a": 1, "b": 1, "c": 1}, {"a": 128, "b": 7, "c": 50}, {"a": 3, "b": 128, "c": 128}])
def test_queues_share_by_weight_for_any_prefetch_size(batch: Mapping[str, int]) -> None:
    weights = {"a": 5, "b": 2, "c": 1}
    order = QueueOrder(list(weights.items()))
    for jobs in (3000, 8000, 3000):
        found = drawn(order, batch, jobs)
        for queue, weight in weights.items():
            share = found.total() * weight / 8
            assert abs(found[queue] - share) <= 2 * max(batch.values()), (queue, found)


def test_released_jobs_do_not_count_towards_the_share_of_a_queue() -> None:
    order = QueueOrder([("long", 1), ("short", 1)])
    ran: Counter[str] = Counter()
    for _ in range(2000):
        queue = order.first(["long", "short"])
        order.record(queue, 100)
        if queue == "long":
            order.record(queue, -99)
        ran[queue] += 1 if queue == "long" else 100
    assert abs(ran["long"] - ran["short"]) <= 100


def test_empty_queue_accumulates_no_credit() -> None:
    order = QueueOrder([("a", 1), ("b", 1)])
    batch = {"a": 10, "b": 10}
    assert drawn(order, batch, 5000, {"a": True, "b": False}) == {"a": 5000}
    found = drawn(order, batch, 200)
    assert abs(found["a"] - found["b"]) <= 20


def test_strict_order_ignores_weights_and_earlier_claims() -> None:
    order = QueueOrder([("a", 1), ("b", 9)], strict=True)
    order.record("a", 100)
    assert order.first(["b", "a"]) == "a"
