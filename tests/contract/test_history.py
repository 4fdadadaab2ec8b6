"""The history of attempts: written with the acknowledgement, and bounded by size and age."""

import pytest

from batchq.core.formats.states import ResultCode
from batchq.core.reporting.history import ChunkName
from batchq.core.storage.store import RetentionPeriods
from batchq.features.history import handlers
from batchq.features.history.queries import RunFilter, find
from batchq.job import Buried, Claim, Completed, Snoozed
from batchq.stores.redis.store import RedisStore
from tests.support.operations import (
    DAY_MS,
    Q,
    active,
    an_error,
    chunk_of,
    put,
    register_worker,
    retried,
    take,
    take_all,
)
from tests.support.runs import report
from tests.support.servers import FLAVOURS

LIMIT = 64 << 10


@pytest.fixture
def store(backend):
    store = backend.open(RetentionPeriods(history_bytes=LIMIT))
    register_worker(store)
    return store


def acknowledge(store, outcomes, handler="send", **options):
    chunk = chunk_of(outcomes, store.now_ms(), handler)
    return store.acknowledge(Q, "w1", outcomes, runs=[chunk], **options)


def run_jobs(store, count, handler="send"):
    ids = put(store, *(f"{handler}-{store.now_ms()}-{n}" for n in range(count)))
    acknowledge(store, [Completed(claim) for claim in take_all(store)], handler)
    return ids


def outcomes_by_id(store, **wanted):
    return {run.job_id: run.outcome for run in find(store, RunFilter(**wanted), 10_000)}


def stored_bytes(store):
    return sum(ChunkName.parse(name).size for name in store.monitor().run_names(Q))


def test_run_has_the_outcome_that_the_store_decided(store):
    put(store, *"abcde")
    a, b, c, d, e = take(store, want=5)
    store.cancel(Q, ["c"])
    stale = Claim(Q, "gone", 1, a.row)
    outcomes = [retried(a), retried(b, max_attempts=1), retried(c), Snoozed(d, 100), Buried(e, "buried", an_error())]
    acknowledge(store, [*outcomes, retried(stale)])
    expected = {"a": "retried", "b": "dead", "c": "cancelled", "d": "snoozed", "e": "dead", "gone": "discarded"}
    assert outcomes_by_id(store) == expected
    assert outcomes_by_id(store, outcome="failed").keys() == {"a", "b", "e"}


def test_resent_acknowledgement_leaves_one_run(store):
    outcomes = [Completed(active(store, "a"))]
    chunk = chunk_of(outcomes, store.now_ms())
    assert store.acknowledge(Q, "w1", outcomes, runs=[chunk]) == [ResultCode.OK]
    assert store.acknowledge(Q, "w1", outcomes, runs=[chunk], again=True) == [ResultCode.SETTLED]
    # A master that reaps the worker makes a chunk of its own.
    acknowledge(store, [retried(outcomes[0].claim)], again=True)
    assert [run.outcome for run in find(store, RunFilter())] == ["completed"]


def test_acknowledgement_too_large_for_one_call_keeps_every_run(backend):
    store = backend.open()
    register_worker(store)
    put(store, *(f"j{n}" for n in range(400)))
    put(store, *(f"k{n}" for n in range(200)))
    *claims, last = take_all(store)
    acknowledge(store, [*map(retried, claims), retried(last, max_attempts=1)])
    assert outcomes_by_id(store) == {claim.id: "retried" for claim in claims} | {last.id: "dead"}


@pytest.mark.gate
def test_many_runs_stay_within_the_size_limit_without_evicting_rare_ones(store, clock):
    [rare] = run_jobs(store, 1, "rare")
    acknowledge(store, [Buried(active(store, "failed"), "buried", an_error())], "flood")
    for _ in range(60):
        clock.advance(1)
        newest = run_jobs(store, 50, "flood")
        assert stored_bytes(store) <= LIMIT
    assert stored_bytes(store) > 0.8 * LIMIT
    assert {rare, "failed", *newest} <= outcomes_by_id(store).keys()


def test_old_runs_are_deleted_and_only_their_gap_is_left(backend, store, clock):
    run_jobs(store, 2)
    clock.advance(4 * DAY_MS)
    newer = run_jobs(store, 1)
    clock.advance(4 * DAY_MS)
    assert not store.monitor().trim_runs(Q)
    assert list(outcomes_by_id(store)) == newer
    clock.advance(4 * DAY_MS)
    assert not store.monitor().trim_runs(Q)
    assert not [name for name in backend.stored(store) if name.startswith("run") and "gap" not in name]
    assert [(gap.handler, gap.kind) for gap in find(store, RunFilter()).gaps] == [("send", "completed")]


@pytest.mark.gate
def test_search_reports_the_gaps_that_could_have_had_a_match(store, clock):
    run_jobs(store, 1, "rare")
    assert find(store, RunFilter()).gaps == []
    times = []
    for _ in range(30):
        clock.advance(1000)
        run_jobs(store, 50, "flood")
        times.append(store.now_ms())
    found = find(store, RunFilter(), 10_000)
    [gap] = found.gaps
    assert (gap.queue, gap.handler, gap.kind) == (Q, "flood", "completed")
    assert len(found) - 1 == 50 * sum(at_ms > gap.until_ms + 500 for at_ms in times)
    assert find(store, RunFilter("4711", since_ms=times[0])).gaps == [gap]
    for wanted in ({"handler": "rare"}, {"outcome": "failed"}, {"since_ms": gap.until_ms + 500}):
        assert find(store, RunFilter(**wanted), 10_000).gaps == []
    assert find(store, RunFilter(), limit=10).gaps == []


def test_full_store_drains_without_growing_its_history(backend, store):
    run_jobs(store, 2)
    before = stored_bytes(store)
    claim = active(store, "a")
    backend.set_full(True)
    assert acknowledge(store, [Completed(claim)]) == [ResultCode.OK]
    # Redis also gives the memory back.
    assert stored_bytes(store) == (0 if backend.kind in FLAVOURS else before)


@pytest.mark.parametrize("key", ["runs", "run_names", "run_sizes"])
def test_damaged_history_does_not_keep_a_job_from_finishing(redis_server, prefix, key):
    store = RedisStore(redis_server.url, prefix=prefix)
    register_worker(store)
    redis_server.client.set(f"{prefix}:{{{Q}}}:{key}", "not ours")
    assert acknowledge(store, [Completed(active(store, "a"))]) == [ResultCode.OK]
    assert store.stats(Q).totals["completed"] == 1
    store.close()


def test_statistics_add_up_over_masters_and_compare_releases(backend, store, clock):
    claim = active(store, "a")
    report(store, "v1", 120, Completed(claim))
    report(store, "v1", 120, retried(claim))
    clock.advance(180_000)
    report(backend.another(store), "v2", 400, Completed(claim))
    for period_ms in (3_600_000, DAY_MS, 7 * DAY_MS):
        found = handlers.summaries(store, [Q], period_ms)
        [send] = found.handlers
        assert (send.total.count, send.total.failures, send.total.cpu_ms) == (300, 100, 3000)
        assert [one.release for one in found.deployments] == list(send.releases) == ["v1", "v2"]
        assert [one.p95_ms for one in send.releases.values()] == pytest.approx([120, 400], rel=0.02)
        assert send.p95_change == pytest.approx(400 / 120, rel=0.02)
    [send] = handlers.summaries(store, [Q], 180_000).handlers
    assert [step and step.count for step in send.series] == [200, None, None, 100]
    clock.advance(2 * 3_600_000)
    assert handlers.summaries(store, [Q], 3_600_000).handlers == []


def test_requeued_job_is_ready_since_its_requeue(store, clock):
    store.acknowledge(Q, "w1", [Buried(active(store, "a"), "buried", an_error())])
    clock.advance(1000)
    before_ms = store.now_ms()
    store.requeue(Q, ["a"])
    [claim] = take_all(store)
    assert claim.ready_ms >= before_ms


def test_trimming_reports_more_work_until_every_old_run_is_deleted(store, clock):
    for number in range(12):
        run_jobs(store, 1, f"handler{number}")
    clock.advance(8 * DAY_MS)
    if isinstance(store, RedisStore):
        assert store.monitor().trim_runs(Q), "one script must not trim every handler"
    assert any(not store.monitor().trim_runs(Q) for _ in range(12))
    assert store.monitor().run_names(Q) == []


def test_sample_is_replaced_only_if_it_has_the_expected_value(store):
    monitor = store.monitor()
    assert monitor.replace_sample(Q, 1, b"", b"first")
    assert not monitor.replace_sample(Q, 1, b"", b"second")
    assert monitor.samples(Q, range(1, 2)) == [b"first"]


def test_deleted_chunk_reads_as_empty(store, clock):
    run_jobs(store, 1)
    names = store.monitor().run_names(Q)
    clock.advance(8 * DAY_MS)
    store.monitor().trim_runs(Q)
    assert store.monitor().run_chunks(Q, names) == [b""]
