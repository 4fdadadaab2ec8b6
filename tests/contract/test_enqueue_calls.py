"""Several enqueue calls forwarded from a spool at once, each with its own idempotency key."""

from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.store import EnqueueCall
from batchq.core.util.clock import MAX_FIRE_MS
from batchq.errors import ConfigError, QueueFull
from batchq.job import IdempotencyKey, NewJob, pack_row


def call(job_id, queue="mail", max_pending=0, **options):
    return EnqueueCall(
        queue, [NewJob(job_id, pack_row("send"), **options)], IdempotencyKey(f"stream-{job_id}", 1), max_pending
    )


def pending(store, queue="mail"):
    return [job.id for job in store.jobs(queue, State.PENDING).jobs]


def test_calls_run_in_order_and_only_once(store):
    calls = [call("b"), call("c", "other"), call("a")]
    assert [result.codes for result in store.enqueue_calls(calls[:2])] == [[ResultCode.OK], [ResultCode.OK]]
    assert [result.codes for result in store.enqueue_calls(calls)] == [
        [ResultCode.AGAIN],
        [ResultCode.AGAIN],
        [ResultCode.OK],
    ]
    assert (pending(store), pending(store, "other")) == (["b", "a"], ["c"])
    assert store.queues() == ["mail", "other"]


def test_invalid_call_does_not_stop_the_others(store):
    results = store.enqueue_calls([call("a"), call("late", fire_ms=MAX_FIRE_MS + 1), call("b")])
    assert [isinstance(result, ConfigError) for result in results] == [False, True, False]
    assert pending(store) == ["a", "b"]


def test_full_queue_holds_back_only_its_own_later_calls(store):
    results = store.enqueue_calls([call("a"), call("b", max_pending=1), call("c", "other"), call("d")])
    assert [isinstance(result, QueueFull) for result in results] == [False, True, False, True]
    assert (pending(store), pending(store, "other")) == (["a"], ["c"])
