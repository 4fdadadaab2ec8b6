"""Bulk enqueueing with enqueue_many()."""

import math
import tracemalloc
from collections.abc import Iterator, Sequence
from typing import Any

import orjson
import pytest

from batchq import App
from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.store import MAX_BYTES, MAX_JOBS
from batchq.core.util.clock import ManualClock
from batchq.errors import ConfigError, StoreUnavailable
from batchq.job import IdempotencyKey, NewJob, Results
from tests.app.helpers import RecordingStore
from tests.support.pool_commands import all_jobs, app_on
from tests.support.proxy import Proxy
from tests.support.rig import Rig


def test_items_are_sent_in_order_in_chunks_of_bounded_count_and_size(deliver: Any, recorder: RecordingStore) -> None:
    sent = deliver.enqueue_many(((str(i),) for i in range(MAX_JOBS + 1)), ids=True)
    assert [len(jobs) for _, jobs in recorder.calls] == [MAX_JOBS, 1]
    assert (sent.created, sent.known, sent.spooled, len(sent)) == (MAX_JOBS + 1, 0, 0, MAX_JOBS + 1)
    jobs = [job for _, jobs in recorder.calls for job in jobs]
    assert sent.ids == tuple(job.id for job in jobs) == tuple(sorted(sent.ids))
    assert [orjson.loads(job.row)["args"] for job in jobs] == [[str(i)] for i in range(MAX_JOBS + 1)]
    recorder.calls.clear()
    big = "x" * (MAX_BYTES // 3)
    deliver.enqueue_many([{"url": big}] * 7)
    assert [len(jobs) for _, jobs in recorder.calls] == [2, 2, 2, 1]
    assert all(sum(len(job.row) for job in jobs) <= MAX_BYTES for _, jobs in recorder.calls)


def test_empty_iterable_makes_no_store_call(deliver: Any, recorder: RecordingStore) -> None:
    assert len(deliver.enqueue_many([])) == 0
    assert recorder.calls == []


@pytest.mark.gate
def test_memory_use_does_not_grow_with_the_number_of_items(app: App) -> None:

    class DiscardingStore(RecordingStore):
        def enqueue(
            self, queue: str, jobs: Sequence[NewJob], key: IdempotencyKey | None = None, **options: int
        ) -> Results:
            return Results([ResultCode.OK] * len(jobs))

    app.producer._store = DiscardingStore(ManualClock())
    handler = app.job(name="h")(print)

    def peak(count: int) -> int:
        tracemalloc.start()
        assert handler.enqueue_many((i,) for i in range(count)).created == count
        peak_bytes = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
        return peak_bytes

    peak(500)
    small, large = peak(500), peak(10_000)
    assert large < 2 * small


def test_derived_ids_make_a_repeated_call_idempotent(deliver: Any) -> None:
    items = [("u", {"n": n}) for n in range(10)]
    name = lambda item: f"order-{item[1]['n']}"  # noqa: E731
    assert deliver.enqueue_many(items, job_id=name).created == 10
    sent = deliver.enqueue_many([*items, ("u", {"n": 10})], job_id=name, ids=True)
    assert (sent.created, sent.known) == (1, 10)
    assert sent.ids is not None
    assert sent.ids[-1] == "order-10"
    with pytest.raises(ConfigError, match="its own id"):
        deliver.options(job_id="x").enqueue_many(items)


def stream_with(bad: dict[int, Any], count: int = 1000) -> Iterator[Any]:
    for i in range(count):
        item = bad.get(i, ("u", {"i": i}))
        if isinstance(item, Exception):
            raise item
        yield item


@pytest.mark.parametrize("bad", [({1},), ["u", {}], ("u", {}, 3), 7, {"nope": 1}, OSError("the disk failed")])
def test_invalid_item_stops_the_call_and_reports_how_many_jobs_were_enqueued(
    deliver: Any, recorder: RecordingStore, bad: Any
) -> None:
    with pytest.raises((TypeError, ValueError, OSError)) as caught:
        deliver.enqueue_many(stream_with({700: bad}))
    assert recorder.stats("webhooks").counts["pending"] == 700
    notes = "\n".join(caught.value.__notes__)
    assert "at least the first 700 jobs were enqueued" in notes
    assert isinstance(bad, OSError) or "item 700 (from 0)" in notes


def test_on_invalid_receives_invalid_items_and_the_rest_are_enqueued(deliver: Any, recorder: RecordingStore) -> None:
    seen: list[tuple[int, str]] = []
    stream = stream_with({3: ("u", {"ratio": math.nan}), 500: 7, 999: ("u", {}, 3)})
    sent = deliver.enqueue_many(stream, on_invalid=lambda index, error: seen.append((index, type(error).__name__)))
    assert seen == [(500, "TypeError"), (999, "TypeError")]
    assert sent.created == recorder.stats("webhooks").counts["pending"] == 998


def test_outage_during_the_call_reports_how_many_jobs_were_enqueued(deliver: Any, recorder: RecordingStore) -> None:
    recorder.unavailable_after = 2
    with pytest.raises(StoreUnavailable) as caught:
        deliver.enqueue_many(stream_with({}, 1500))
    assert f"the first {2 * MAX_JOBS} jobs" in caught.value.__notes__[0]
    assert recorder.stats("webhooks").counts["pending"] == 2 * MAX_JOBS


def test_summary_reports_created_duplicate_and_invalid_items(rig: Rig) -> None:
    bad: dict[int, object] = {3: (object(),), 500: 7, 998: ({1, 2},)}
    with app_on(rig) as app:
        handler = app.call("work")
        seen: list[int] = []
        items = [bad.get(n, (n,)) for n in range(1000)]
        sent = handler.enqueue_many(items, on_invalid=lambda n, error: seen.append(n), ids=True)  # type: ignore[arg-type]
        assert seen == sorted(bad)
        assert sent.ids is not None
        assert [rig.job(job).args for job in sent.ids[:5]] == [[0], [1], [2], [4], [5]]
        assert len(set(sent.ids)) == len(sent.ids) == sent.created == rig.stats().counts["pending"] == 997
        assert rig.job(sent.ids[-1]).args == [999]
        named = handler.enqueue_many([(0,), (1,), (0,)], job_id=lambda item: f"id-{item[0]}", ids=True)
        assert (named.ids, named.created, named.known) == (("id-0", "id-1", "id-0"), 2, 1)
        assert handler.enqueue_many([], ids=True).ids == ()

        def failing_items() -> Iterator[tuple[int]]:
            for n in range(1000):
                if n == 700:
                    raise OSError("the disk failed")
                yield (n,)

        with pytest.raises(OSError, match="the disk failed") as caught:
            handler.enqueue_many(failing_items())
        assert "at least the first 700 jobs were enqueued" in "".join(caught.value.__notes__)
        assert rig.stats().counts["pending"] == 997 + 2 + 700


def test_lost_replies_do_not_duplicate_jobs(redis_rig: Rig) -> None:
    """A chunk is sent again with the same idempotency key."""
    rig = redis_rig
    with Proxy(int(rig.url.rsplit(":", 1)[1].split("/")[0])) as proxy:
        replies = lost = 0

        def cut(frame: bytes) -> bool:
            """Drop six replies at growing intervals, including replies on new connections."""
            nonlocal replies, lost
            replies += 1
            drops_reply = lost < 6 and replies % (lost + 1) == 0
            lost += drops_reply
            return drops_reply

        with App(proxy.url, prefix=rig.prefix, fallback=None) as app:
            app.call("work").enqueue_in(0)
            proxy.cut = cut
            sent = app.call("work").enqueue_many(((n,) for n in range(2000)), ids=True)
    assert lost == 6
    assert sent.ids is not None
    assert len(set(sent.ids)) == 2000
    assert rig.stats().counts["pending"] == 2001
    assert [job.args for job in all_jobs(rig, State.PENDING)[1:]] == [[n] for n in range(2000)]
