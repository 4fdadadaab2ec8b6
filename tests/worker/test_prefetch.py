"""How many jobs a worker claims at a time, learned from what the last batches ran; and from which queue."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

import pytest

from batchq.worker.prefetch import MAX_PREFETCH, SINGLE_CLAIMS, SUSTAINED, Prefetch, QueueOrder, Runtimes


@pytest.mark.parametrize(
    ("per_job_ms", "want"), [(0.01, MAX_PREFETCH), (0.5, 100), (5.0, 10), (9.9, 5), (10.0, 1), (20.0, 1), (2000.0, 1)]
)
def test_batch_is_what_runs_in_fifty_milliseconds_and_one_where_jobs_are_not_short(
    per_job_ms: float, want: int
) -> None:
    """What is claimed behind a job of 20 ms would be given back before that runs: a round trip for nothing."""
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


def test_overrun_halves_the_batch_at_once_and_short_jobs_bring_it_back() -> None:
    """However small the average has become."""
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
def test_under_sustained_load_jobs_that_are_not_quite_short_share_a_batch_too(per_job_ms: float, want: int) -> None:
    """Nobody is idle then who could have run what stands behind; when there was nothing to do, it is over."""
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


def test_batch_that_did_not_come_whole_ends_a_rush() -> None:
    """There was less than was wanted, or some of it was given back."""
    prefetch = Prefetch()
    for _ in range(SUSTAINED + 1):
        prefetch.ran(prefetch.want, prefetch.want * 20.0)
    assert prefetch.want == 2
    prefetch.ran(1, 20.0)
    assert prefetch.want == 1


@pytest.mark.parametrize(("per_job_ms", "ahead"), [(0.01, True), (0.19, True), (0.2, False), (10.0, False)])
def test_next_batch_comes_ahead_under_sustained_load_where_two_are_as_short_as_one_may_be(
    per_job_ms: float, ahead: bool
) -> None:
    prefetch = Prefetch()
    for _ in range(SUSTAINED):
        assert not prefetch.can_pipeline
        prefetch.ran(prefetch.want, prefetch.want * per_job_ms)
    for _ in range(12):
        prefetch.ran(prefetch.want, prefetch.want * per_job_ms)
    assert prefetch.can_pipeline == ahead
    prefetch.ran(1, per_job_ms)
    assert not prefetch.can_pipeline


def test_handler_is_short_by_its_recent_runs_and_by_the_moment() -> None:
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
    """What comes from each queue while so many jobs are drawn in batches of that size. `has`: who has any."""
    found: Counter[str] = Counter()
    while found.total() < jobs:
        queue = order.first([name for name in batch if has is None or has[name]])
        order.record(queue, batch[queue])
        found[queue] += batch[queue]
    return found


@pytest.mark.parametrize("batch", [{"a": 1, "b": 1, "c": 1}, {"a": 128, "b": 7, "c": 50}, {"a": 3, "b": 128, "c": 128}])
def test_jobs_are_shared_by_weight_whatever_the_batches_are(batch: Mapping[str, int]) -> None:
    """Within one batch of each, from wherever one looks."""
    weights = {"a": 5, "b": 2, "c": 1}
    order = QueueOrder(list(weights.items()))
    for jobs in (3000, 8000, 3000):
        found = drawn(order, batch, jobs)
        for queue, weight in weights.items():
            share = found.total() * weight / 8
            assert abs(found[queue] - share) <= 2 * max(batch.values()), (queue, found)


def test_jobs_that_were_given_back_are_not_counted() -> None:
    """A queue whose batches are cut short by a long job gets its share all the same."""
    order = QueueOrder([("long", 1), ("short", 1)])
    ran: Counter[str] = Counter()
    for _ in range(2000):
        queue = order.first(["long", "short"])
        order.record(queue, 100)
        if queue == "long":
            order.record(queue, -99)
        ran[queue] += 1 if queue == "long" else 100
    assert abs(ran["long"] - ran["short"]) <= 100


def test_queue_that_had_nothing_for_long_has_saved_up_nothing() -> None:
    """It gets its share from now on, not what it did not want before."""
    order = QueueOrder([("a", 1), ("b", 1)])
    batch = {"a": 10, "b": 10}
    assert drawn(order, batch, 5000, {"a": True, "b": False}) == {"a": 5000}
    found = drawn(order, batch, 200)
    assert abs(found["a"] - found["b"]) <= 20


def test_strict_order_is_the_one_given() -> None:
    """Whatever was drawn."""
    order = QueueOrder([("a", 1), ("b", 9)], strict=True)
    order.record("a", 100)
    assert order.first(["b", "a"]) == "a"
