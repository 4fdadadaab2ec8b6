"""requeue with new arguments."""

from batchq.core.states import ResultCode, State
from batchq.job import Buried, Edit, NewJob, pack_row
from tests.support.operations import Q, an_error, put, register_worker, take


def test_each_job_gets_its_own_edit_and_a_damaged_one_is_refused(store):
    row, large = pack_row("send", [1], {"to": "old"}, max_attempts=3), "x" * 700_000
    ids = ["args", "kwargs", "plain", "damaged"]
    put(store, *(NewJob(job_id, b'{"job":7}' if job_id == "damaged" else row) for job_id in ids))
    worker = register_worker(store)
    store.acknowledge(Q, worker, [Buried(claim, "buried", an_error()) for claim in take(store, worker, 4)])
    edits = {"args": Edit([large]), "kwargs": Edit(kwargs={"é": large}), "damaged": Edit([]), "missing": Edit([])}
    assert store.requeue(Q, [*ids, "missing"], edits).codes == [ResultCode.OK] * 3 + [
        ResultCode.REFUSED,
        ResultCode.UNKNOWN,
    ]
    assert [(job.args, job.kwargs, job.max_attempts, len(job.errors)) for job in store.jobs(Q, State.PENDING).jobs] == [
        ([large], {"to": "old"}, 3, 1),
        ([1], {"é": large}, 3, 1),
        ([1], {"to": "old"}, 3, 1),
    ]
    assert store.purge(Q, State.DEAD, ["damaged"]) == 1
