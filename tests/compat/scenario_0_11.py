"""Write the data that needs 0.11.0 or later: paces, jobs whose limit was removed, and work that masters share.

Most of it lasts only for a moment in a pool, so this calls the release's store directly.
"""

from pathlib import Path

from batchq.core.formats.states import ResultCode
from batchq.core.storage.gates import Admission, LimiterSpec
from batchq.job import Completed, Released, Retried, pack_error
from tests.support.waiting import until

from .deployment import enqueue

PACED = [f"paced-{number}" for number in range(5)]
WORKER = "worker"


def admit(store, queue, *limiters):
    """Claim the pending jobs, and return those that may start."""
    store.register(queue, WORKER, 60_000)
    store.promote(queue)
    claims = store.claim(queue, WORKER, 100, 0).claims
    codes = store.admit(queue, WORKER, [Admission(claim, limiters) for claim in claims])
    return [claim for claim, code in zip(claims, codes, strict=True) if code is ResultCode.OK]


def write_pace(app):
    """Let a backlog open its circuit again. The two probes complete."""
    store = app.store
    circuit = LimiterSpec("follow_circuit", threshold=1, reset_ms=1000)
    for label in PACED:
        enqueue(app, "follow_circuit", label)
    for _ in range(2):
        error = pack_error("ValueError", "throttled", attempt=1, at_ms=store.now_ms(), worker=WORKER)
        store.acknowledge("woken", WORKER, [Retried(claim, 0, 99, error) for claim in admit(store, "woken", circuit)])
        [probe] = until(lambda: admit(store, "woken", circuit), "a probe starts")
        store.acknowledge("woken", WORKER, [Completed(probe)])
    assert app.limits("woken")[0].pace


def write_job_that_waited(app):
    store = app.store
    for label in "abcd":
        enqueue(app, "record", label, queue="unlimited")
    [first] = admit(store, "unlimited", LimiterSpec("record", limit=1))
    store.acknowledge("unlimited", WORKER, [Completed(first)])
    [second] = admit(store, "unlimited")
    store.acknowledge("unlimited", WORKER, [Released(second)])


def write_timers(app):
    enqueue(app, "record", "delayed", queue="timed", delay=600)
    for number in range(5):
        app.store.promote("timed", master=f"master-{number}")


def write_workflow_in_progress(app):
    """Leave an event that a master has taken, and a workflow that it has begun to advance."""
    from batchq.features.workflows.record import HEADER, WorkflowRecord

    step = app.call("record").options(queue="shared")
    with app.workflow() as flow:
        first = flow.add(step, "first")
        flow.add(step, "second").after(first)
    app.store.acknowledge("shared", WORKER, [Completed(*admit(app.store, "shared"))])
    app.store.workflows().poll("shared", share=True)
    record = WorkflowRecord(app.store, "shared", flow.id)
    record.load((), (), HEADER)
    record.commit(0)


def main():
    from tasks_0_10 import app

    write_pace(app)
    write_job_that_waited(app)
    write_timers(app)
    write_workflow_in_progress(app)
    Path("expected.json").write_text("{}")


if __name__ == "__main__":
    main()
