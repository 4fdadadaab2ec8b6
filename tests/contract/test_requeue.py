"""Requeuing dead and completed jobs, optionally with new arguments."""

import pytest

from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.store import Store
from batchq.job import Buried, Completed, Edit, NewJob, pack_row
from tests.support.operations import (
    OUTCOMES,
    Q,
    a_job,
    acknowledge_one,
    active,
    an_error,
    expire,
    listed,
    lost,
    nonzero,
    put,
    put_in_state,
    read,
    recover,
    register_worker,
    retried,
    snapshot,
    take,
    totals,
)
from tests.support.stores import Backend


def test_requeue_resets_attempts_but_keeps_errors_and_the_token(store: Store, clock: Backend) -> None:
    register_worker(store, "w1")
    register_worker(store, "w2")
    claim = active(store, "a")
    store.seal(Q, "w1")
    recover(store, "w1", [lost(claim)])
    for n in (1, 2):
        clock.advance(20_000)
        [claim] = take(store, "w2")
        code = acknowledge_one(store, retried(claim, cause="crashed", max_attempts=2, error=an_error(f"e{n}")), "w2")
    assert code is ResultCode.DEAD
    assert (read(store, "a").lost, read(store, "a").crashes) == (1, 2)
    assert store.requeue(Q, ["a"]).codes == [ResultCode.OK]
    job = read(store, "a")
    assert (job.state, job.attempts, job.forgiven, job.attempt) == (State.PENDING, 3, 3, 0)
    assert (job.crashes, job.lost, job.reason) == (0, 0, "")
    assert [error["error"] for error in job.errors] == ["e2", "e1", "lease expired"]
    [claim] = take(store, "w2")
    assert (claim.token, claim.forgiven, claim.attempt, claim.crashes, claim.lost) == (4, 3, 1, 0, 0)
    assert acknowledge_one(store, retried(claim, max_attempts=2), "w2") is ResultCode.OK


def test_old_claims_of_a_requeued_job_are_stale(store: Store) -> None:
    register_worker(store, "w1")
    claim = active(store, "a")
    assert acknowledge_one(store, OUTCOMES["bury"](claim)) is ResultCode.OK
    store.requeue(Q, ["a"])
    [newer] = take(store)
    assert acknowledge_one(store, Completed(claim)) is ResultCode.STALE
    assert acknowledge_one(store, Completed(newer)) is ResultCode.OK


def test_kept_completed_job_runs_again_without_its_old_result(store: Store) -> None:
    register_worker(store)
    put_in_state(store, State.COMPLETED)
    assert store.requeue(Q, ["a"]).codes == [ResultCode.OK]
    job = read(store, "a")
    assert (job.state, job.result) == (State.PENDING, None)
    [claim] = take(store)
    assert (claim.token, claim.attempt) == (2, 1)
    assert acknowledge_one(store, Completed(claim, b"", 600_000)) is ResultCode.OK
    assert read(store, "a").result is None
    assert nonzero(store) == {"enqueued": 1, "requeued": 1, "completed": 2}


def test_requeued_jobs_go_to_the_tail_of_their_priority(store: Store) -> None:
    register_worker(store)
    put(store, a_job("d5", priority=5), a_job("d0"), a_job("e0"))
    for claim in take(store, want=3):
        acknowledge_one(store, OUTCOMES["bury"](claim))
    put(store, a_job("p5", priority=5), "p0")
    assert store.requeue(Q, ["e0", "d0", "d5"]).codes == [ResultCode.OK] * 3
    assert listed(store, State.PENDING) == ["p5", "d5", "p0", "e0", "d0"]
    assert listed(store, State.DEAD) == []


@pytest.mark.parametrize("state", [State.PENDING, State.DELAYED, State.ACTIVE])
def test_unfinished_job_is_refused(store: Store, state: State) -> None:
    register_worker(store)
    put_in_state(store, state)
    before = snapshot(store)
    assert store.requeue(Q, ["a"]).codes == [ResultCode.REFUSED]
    assert snapshot(store) == before


def test_result_codes_follow_the_order_of_the_ids(store: Store) -> None:
    register_worker(store)
    put_in_state(store, State.DEAD, "dead")
    put_in_state(store, State.COMPLETED, "completed")
    put_in_state(store, State.ACTIVE, "active")
    codes = store.requeue(Q, ["nobody", "dead", "active", "completed", "dead"]).codes
    assert codes == [ResultCode.UNKNOWN, ResultCode.OK, ResultCode.REFUSED, ResultCode.OK, ResultCode.REFUSED]
    assert listed(store, State.PENDING) == ["dead", "completed"]
    assert totals(store)["requeued"] == 2


def test_job_can_die_and_be_requeued_repeatedly(store: Store) -> None:
    register_worker(store)
    claim = active(store, "a")
    for n in range(1, 6):
        assert acknowledge_one(store, retried(claim, max_attempts=1)) is ResultCode.DEAD
        assert store.requeue(Q, ["a"]).codes == [ResultCode.OK]
        [claim] = take(store)
        assert (claim.token, claim.attempt) == (n + 1, 1)
    assert nonzero(store) == {"enqueued": 1, "requeued": 5, "dead": 5}


def test_job_whose_result_expired_cannot_be_requeued(store: Store, clock: Backend) -> None:
    register_worker(store)
    acknowledge_one(store, Completed(active(store, "a"), b"1", 60_000))
    clock.advance(120_000)
    expire(store)
    assert store.requeue(Q, ["a"]).codes == [ResultCode.UNKNOWN]


@pytest.mark.gate
def test_requeue_accepts_more_ids_than_fit_one_store_call(store: Store) -> None:
    register_worker(store)
    ids = [f"a{n}" for n in range(1000)]
    store.enqueue(Q, [a_job(id) for id in ids])
    held: list = []
    while got := store.claim(Q, "w1", 480, len(held)).claims:
        held += got
    assert store.acknowledge(Q, "w1", [OUTCOMES["bury"](claim) for claim in held]) == [ResultCode.OK] * 1000
    assert store.requeue(Q, ids).codes == [ResultCode.OK] * 1000
    assert listed(store, State.PENDING) == ids


def test_dead_job_with_missing_data_leaves_nothing_behind(backend: Backend) -> None:
    store = backend.open()
    register_worker(store)
    claim = active(store, "a", given=True, priority=5)
    assert acknowledge_one(store, OUTCOMES["bury"](claim)) is ResultCode.OK
    backend.lose_row(store, Q, "a")
    assert store.requeue(Q, ["a"]).codes == [ResultCode.UNKNOWN]
    backend.advance(2 * 86_400_000)
    store.promote(Q)
    put(store, a_job("a", given=True))
    assert read(store, "a").priority == 0


def test_each_job_gets_its_own_new_arguments_and_a_damaged_job_is_refused(store):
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


def test_pending_job_is_edited_only_if_no_worker_has_claimed_it_since(store: Store) -> None:
    def edit(number: int, token: int | None) -> list[ResultCode]:
        return store.requeue("default", ["a"], {"a": Edit([number], pending_token=token)}).codes

    store.enqueue("default", [NewJob("a", pack_row("work", [1]), given=True)])
    assert (edit(2, None), edit(3, 0)) == ([ResultCode.REFUSED], [ResultCode.OK])
    assert store.get("default", "a").state is State.PENDING
    store.register("default", "w", 60_000)
    store.claim("default", "w", 1, 0)
    assert edit(4, 0) == [ResultCode.REFUSED]
    assert store.get("default", "a").args == [3]
