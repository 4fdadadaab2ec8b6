"""The stored `on_dead` calls that wait for a worker."""

import pytest

from batchq.core.formats.states import ResultCode, State
from batchq.job import Buried, Claims, Completed, DeadCall
from tests.contract.policies import with_policy
from tests.support.operations import Q, a_job, active, an_error, is_notified, lost, put, register_worker, retried, take


@pytest.fixture(autouse=True)
def workers(store):
    register_worker(store, "w1")
    register_worker(store, "w2")


def bury(store, claim, *, on_dead=True):
    assert store.acknowledge(Q, "w1", [Buried(claim, "buried", an_error())], on_dead=on_dead) == [ResultCode.OK]


def drain(store, worker="w1"):
    calls = []
    while call := store.next_dead_call(Q, worker, calls[-1].job_id if calls else ""):
        calls.append(call)
    return calls


def test_every_kind_of_death_gets_one_call_oldest_first(store, clock):
    put(store, "d", "c", "b", "retried", "completed", with_policy(a_job("a"), ttl_ms=1))
    d, c, b, again, completed = take(store, want=5)
    for outcome in (Buried(d, "buried", an_error()), retried(c, max_attempts=1), lost(b, max_lost=1)):
        store.acknowledge(Q, "w1", [outcome], on_dead=True)
        clock.advance(1)
    store.acknowledge(Q, "w1", [retried(again), Completed(completed)], on_dead=True)
    assert store.expire(Q, ["a"], on_dead=True) == [ResultCode.OK]
    assert drain(store) == [DeadCall(job_id, 1) for job_id in "dcba"]
    assert store.stats(Q).dead_calls == 0


def test_no_call_is_kept_without_hooks(store):
    bury(store, active(store, "a"), on_dead=False)
    assert (drain(store), store.claim(Q, "w1", 1, 0)) == ([], Claims(ResultCode.OK))


def test_call_belongs_to_its_worker_until_it_is_done(store):
    bury(store, active(store, "a"))
    bury(store, active(store, "b"))
    assert store.next_dead_call(Q, "w1") == store.next_dead_call(Q, "w1") == DeadCall("a", 1)
    assert store.stats(Q).dead_calls == 2
    assert store.next_dead_call(Q, "w2", "a") == DeadCall("b", 1)
    assert store.next_dead_call(Q, "w2", "b") is None
    assert store.stats(Q).dead_calls == 1
    assert store.next_dead_call(Q, "w1", "a", take=False) is None
    assert store.stats(Q).dead_calls == 0


@pytest.mark.parametrize("is_reaped", [False, True])
def test_call_of_a_lost_worker_is_retried_first_and_counts_tries(store, clock, is_reaped):
    bury(store, active(store, "b"))
    clock.advance(1)
    bury(store, active(store, "a"))
    assert store.next_dead_call(Q, "w1") == DeadCall("b", 1)
    store.seal(Q, "w1")
    if is_reaped:
        store.reap(Q, "w1")
    assert store.next_dead_call(Q, "w1") is None
    assert drain(store, "w2") == [DeadCall("b", 2), DeadCall("a", 1)]


def test_claims_report_waiting_and_taken_calls(store):
    bury(store, active(store, "a"))
    assert store.claim(Q, "w2", 1, 0) == Claims(ResultCode.OK, (), dead_calls=True)
    store.next_dead_call(Q, "w1")
    store.pause(Q)
    assert store.claim(Q, "w2", 1, 0) == Claims(ResultCode.PAUSED, (), dead_calls=True)
    assert store.claim(Q, "w2", 1, 1) == Claims(ResultCode.HELD, (), dead_calls=True)
    store.next_dead_call(Q, "w1", "a")
    assert store.claim(Q, "w2", 1, 0) == Claims(ResultCode.PAUSED)


def test_deleting_a_dead_job_deletes_its_waiting_call(store):
    bury(store, active(store, "a"))
    assert store.purge(Q, State.DEAD, ["a"]) == 1
    assert (store.stats(Q).dead_calls, drain(store)) == (0, [])


def test_death_and_reaping_notify_a_worker(store):
    claim = active(store, "a")
    waiter = store.wake_waiter([Q])

    def notifies(action):
        waiter.arm()
        while is_notified(waiter, 0.05):
            waiter.arm()
        action()
        return is_notified(waiter)

    try:
        assert notifies(lambda: bury(store, claim))
        store.next_dead_call(Q, "w1")
        store.seal(Q, "w1")
        assert notifies(lambda: store.reap(Q, "w1"))
    finally:
        waiter.close()


def test_resent_request_does_not_finish_the_call_for_a_second_death(store):
    """A hook may requeue its job, which can die again before the hook has returned."""
    bury(store, active(store, "a"))
    assert store.next_dead_call(Q, "w2") == DeadCall("a", 1)
    store.requeue(Q, ["a"])
    bury(store, *take(store))
    store.next_dead_call(Q, "w2", "a")
    store.next_dead_call(Q, "w2", "a")
    assert store.next_dead_call(Q, "w2") == DeadCall("a", 1)
