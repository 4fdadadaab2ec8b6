"""How long generated and custom job ids stay taken."""

import pytest

from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.store import RetentionPeriods, Store
from batchq.job import Completed, IdempotencyKey
from tests.support.operations import (
    DAY_MS,
    OUTCOMES,
    Q,
    a_job,
    acknowledge_one,
    active,
    expire,
    put,
    put_in_state,
    register_worker,
    snapshot,
    state_of,
    take,
)
from tests.support.stores import Backend


def test_generated_id_can_be_reused_once_its_job_is_deleted(store: Store) -> None:
    register_worker(store)
    for _ in range(2):
        claim = active(store, "a")
        assert (claim.token, claim.attempt) == (1, 1)
        assert acknowledge_one(store, Completed(claim)) is ResultCode.OK


def end_by_completion(store: Store) -> None:
    assert acknowledge_one(store, Completed(active(store, "a", given=True))) is ResultCode.OK


def end_by_cancel_of_pending(store: Store) -> None:
    put(store, a_job("a", given=True))
    assert store.cancel(Q, ["a"]) == [ResultCode.CANCELLED]


def end_by_cancel_of_delayed(store: Store) -> None:
    put(store, a_job("a", given=True, delay_ms=60_000))
    assert store.cancel(Q, ["a"]) == [ResultCode.CANCELLED]


def end_by_cancel_of_active(store: Store) -> None:
    claim = active(store, "a", given=True)
    assert store.cancel(Q, ["a"]) == [ResultCode.MARKED]
    assert acknowledge_one(store, OUTCOMES["release"](claim)) is ResultCode.CANCELLED


def end_by_purge_of_pending(store: Store) -> None:
    put(store, a_job("a", given=True))
    assert store.purge(Q, State.PENDING, ["a"]) == 1


def end_by_purge_of_dead(store: Store) -> None:
    put_in_state(store, State.DEAD, "a", given=True)
    assert store.purge(Q, State.DEAD, ["a"]) == 1


def end_by_purge_of_completed(store: Store) -> None:
    put_in_state(store, State.COMPLETED, "a", given=True)
    assert store.purge(Q, State.COMPLETED, ["a"]) == 1


@pytest.mark.parametrize(
    "end",
    [
        end_by_completion,
        end_by_cancel_of_pending,
        end_by_cancel_of_delayed,
        end_by_cancel_of_active,
        end_by_purge_of_pending,
        end_by_purge_of_dead,
        end_by_purge_of_completed,
    ],
)
def test_custom_id_is_remembered_for_a_day_after_its_job_ends(store: Store, clock: Backend, end) -> None:
    register_worker(store)
    end(store)
    assert state_of(store, "a") is None
    clock.advance(DAY_MS - 60_000)
    store.promote(Q)
    before = snapshot(store)
    assert store.enqueue(Q, [a_job("a", given=True)], IdempotencyKey("stream", 1)).codes == [ResultCode.KNOWN]
    assert snapshot(store) == before
    clock.advance(120_000)
    store.promote(Q)
    assert store.enqueue(Q, [a_job("a", given=True)], IdempotencyKey("stream", 2)).codes == [ResultCode.OK]


def test_remember_period_is_configurable_and_counts_from_the_end_of_the_job(backend: Backend) -> None:
    store = backend.open(RetentionPeriods(remember_ms=600_000))
    register_worker(store)
    claim = active(store, "a", given=True)
    backend.advance(3_600_000)
    assert acknowledge_one(store, Completed(claim)) is ResultCode.OK
    backend.advance(540_000)
    assert store.enqueue(Q, [a_job("a", given=True)]).codes == [ResultCode.KNOWN]
    backend.advance(120_000)
    store.promote(Q)
    assert store.enqueue(Q, [a_job("a", given=True)]).codes == [ResultCode.OK]


def test_custom_id_of_a_dead_job_stays_taken_beyond_the_remember_period(store: Store, clock: Backend) -> None:
    register_worker(store)
    put_in_state(store, State.DEAD, "a", given=True)
    clock.advance(3 * DAY_MS)
    store.promote(Q)
    assert store.enqueue(Q, [a_job("a", given=True)]).codes == [ResultCode.KNOWN]


def end_dead(store: Store) -> State:
    put_in_state(store, State.DEAD, "a", given=True)
    return State.DEAD


def end_completed(store: Store) -> State:
    assert acknowledge_one(store, Completed(active(store, "a", given=True), b"1", 3 * DAY_MS)) is ResultCode.OK
    return State.COMPLETED


@pytest.mark.parametrize("end", [end_dead, end_completed])
def test_custom_id_is_remembered_after_its_finished_job_is_purged(store: Store, clock: Backend, end) -> None:
    register_worker(store)
    state = end(store)
    clock.advance(DAY_MS - 120_000)
    assert store.purge(Q, state, ["a"]) == 1
    clock.advance(60_000)
    store.promote(Q)
    assert store.enqueue(Q, [a_job("a", given=True)]).codes == [ResultCode.KNOWN]
    clock.advance(DAY_MS)
    store.promote(Q)
    assert store.enqueue(Q, [a_job("a", given=True)]).codes == [ResultCode.OK]


def test_custom_id_is_remembered_after_its_result_expires(store: Store, clock: Backend) -> None:
    register_worker(store)
    assert acknowledge_one(store, Completed(active(store, "a", given=True), b"1", 3_600_000)) is ResultCode.OK
    clock.advance(7_200_000)
    expire(store)
    assert state_of(store, "a") is None
    assert store.enqueue(Q, [a_job("a", given=True)]).codes == [ResultCode.KNOWN]


@pytest.mark.parametrize("end", [end_dead, end_completed])
def test_custom_id_requeued_after_days_is_remembered_from_its_new_end(store: Store, clock: Backend, end) -> None:
    register_worker(store)
    end(store)
    clock.advance(2 * DAY_MS)
    store.promote(Q)
    assert store.requeue(Q, ["a"]).codes == [ResultCode.OK]
    store.promote(Q)
    [claim] = take(store)
    assert acknowledge_one(store, Completed(claim)) is ResultCode.OK
    store.promote(Q)
    assert store.enqueue(Q, [a_job("a", given=True)]).codes == [ResultCode.KNOWN]
    clock.advance(DAY_MS + 60_000)
    store.promote(Q)
    assert store.enqueue(Q, [a_job("a", given=True)]).codes == [ResultCode.OK]


def test_custom_id_is_remembered_after_its_requeued_job_completes(store: Store) -> None:
    register_worker(store)
    put_in_state(store, State.DEAD, "a", given=True)
    assert store.requeue(Q, ["a"]).codes == [ResultCode.OK]
    [claim] = take(store)
    assert acknowledge_one(store, Completed(claim)) is ResultCode.OK
    assert store.enqueue(Q, [a_job("a", given=True)]).codes == [ResultCode.KNOWN]
