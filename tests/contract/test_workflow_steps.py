"""Workflow steps, which a full store still accepts and whose ends are reported as workflow events."""

import pytest

from batchq.core.formats.states import ResultCode
from batchq.errors import StoreFull
from batchq.job import Buried, Completed
from tests.support.operations import Q, a_job, an_error, lost, put, register_worker, retried, take

WORKFLOW = f"workflow:{Q}:w"


def workflow_events(store):
    return [entry.text.decode().split(" ", 1)[1] for entry in store.workflows().poll(Q).entries]


def test_full_store_takes_accepted_work_and_drains(backend, store):
    put(store, "a")
    # This handle has not enqueued anything yet, like that of a master that has just started.
    master = backend.another(store)
    backend.set_full(True)
    with pytest.raises(StoreFull):
        put(store, "refused")
    assert master.enqueue(Q, [a_job("step", batch=WORKFLOW)], accepted=True).codes == [ResultCode.OK]
    register_worker(store)
    assert store.acknowledge(Q, "w1", [Completed(claim, b"1") for claim in take(store, want=3)]) == [ResultCode.OK] * 2
    assert workflow_events(store) == [f"completed {WORKFLOW} step 1"]


def test_one_acknowledgement_reports_cancelled_then_dead_then_completed_jobs(store):
    register_worker(store)
    put(store, *(a_job(job_id, batch=WORKFLOW) for job_id in "abcde"))
    a, b, c, d, e = take(store, want=5)
    store.cancel(Q, ["d"])
    outcomes = [Completed(a, b"7"), Buried(b, "buried", an_error()), lost(c, max_lost=1), retried(d), lost(e)]
    assert store.acknowledge(Q, "w1", outcomes) == [
        ResultCode.OK,
        ResultCode.OK,
        ResultCode.DEAD,
        ResultCode.CANCELLED,
        ResultCode.OK,
    ]
    ends = [("cancelled", "d "), ("dead", "b "), ("dead", "c "), ("completed", "a 7")]
    assert workflow_events(store) == [f"{kind} {WORKFLOW} {rest}" for kind, rest in ends]
