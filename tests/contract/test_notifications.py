"""Notifications that wake idle workers and masters without polling."""

import threading
from collections.abc import Iterator

import pytest

from batchq.core.storage.store import Store, Waiter
from batchq.job import Completed
from tests.support.operations import (
    OUTCOMES,
    Q,
    a_job,
    acknowledge_one,
    active,
    is_notified,
    put,
    register_worker,
    take,
)
from tests.support.stores import Backend
from tests.support.waiting import DEADLINE_S


def drained(waiter: Waiter) -> Waiter:
    """Arm the waiter, and discard earlier notifications."""
    waiter.arm()
    while is_notified(waiter, 0.05):
        waiter.arm()
    return waiter


@pytest.fixture
def wake(store: Store) -> Iterator[Waiter]:
    waiter = store.wake_waiter([Q])
    yield waiter
    waiter.close()


@pytest.fixture
def timer(store: Store) -> Iterator[Waiter]:
    waiter = store.timer_waiter([Q])
    yield waiter
    waiter.close()


def test_enqueue_notifies_a_waiter(store: Store, wake: Waiter) -> None:
    drained(wake)
    put(store, "a")
    assert is_notified(wake)


def test_notification_between_claim_and_wait_is_not_lost(store: Store, wake: Waiter) -> None:
    register_worker(store)
    wake.arm()
    assert take(store) == []
    put(store, "a")
    assert is_notified(wake)


@pytest.mark.parametrize("operation", ["promote", "release", "requeue", "resume"])
def test_every_operation_that_makes_a_job_pending_notifies(
    store: Store, clock: Backend, wake: Waiter, operation: str
) -> None:
    register_worker(store)
    if operation == "promote":
        put(store, a_job("a", delay_ms=10_000))
        clock.advance(20_000)
        drained(wake)
        assert store.promote(Q).moved == 1
    elif operation == "release":
        claim = active(store, "a")
        drained(wake)
        acknowledge_one(store, OUTCOMES["release"](claim))
    elif operation == "requeue":
        acknowledge_one(store, OUTCOMES["bury"](active(store, "a")))
        drained(wake)
        store.requeue(Q, ["a"])
    else:
        put(store, "a")
        store.pause(Q)
        drained(wake)
        store.resume(Q)
    assert is_notified(wake)


def test_claim_that_leaves_pending_jobs_notifies_the_next_worker(store: Store, wake: Waiter) -> None:
    register_worker(store)
    put(store, *(f"a{n}" for n in range(5)))
    for _ in range(2):
        drained(wake)
        take(store, want=2)
        assert is_notified(wake)


def test_promote_repeats_a_lost_notification(store: Store, wake: Waiter) -> None:
    put(store, "a")
    drained(wake)
    store.promote(Q)
    assert is_notified(wake)


def test_waiter_is_notified_for_all_its_queues(store: Store) -> None:
    waiter = store.wake_waiter(["mail", "images", "reports"])
    try:
        drained(waiter)
        for queue in ("reports", "mail", "images"):
            put(store, f"in-{queue}", queue=queue)
            assert is_notified(waiter), queue
            drained(waiter)
    finally:
        waiter.close()


def test_new_earliest_due_time_notifies_the_timer(store: Store, clock: Backend, timer: Waiter) -> None:
    register_worker(store)
    claim = active(store, "r")
    snoozed = active(store, "s")
    reaped = active(store, "l")
    drained(timer)
    put(store, a_job("a", delay_ms=900_000))
    assert is_notified(timer)
    drained(timer)
    put(store, a_job("b", delay_ms=600_000))
    assert is_notified(timer)
    drained(timer)
    acknowledge_one(store, OUTCOMES["retry"](claim)._replace(delay_ms=300_000))
    assert is_notified(timer)
    drained(timer)
    acknowledge_one(store, OUTCOMES["snooze"](snoozed)._replace(delay_ms=100_000))
    assert is_notified(timer)
    acknowledge_one(store, Completed(reaped))


def test_timer_notification_between_promote_and_wait_is_not_lost(store: Store, timer: Waiter) -> None:
    timer.arm()
    assert store.promote(Q).next_in_ms is None
    put(store, a_job("a", delay_ms=60_000))
    assert is_notified(timer)


def test_timer_is_notified_for_all_its_queues(store: Store) -> None:
    waiter = store.timer_waiter(["mail", "images"])
    try:
        drained(waiter)
        for queue in ("images", "mail"):
            put(store, a_job("a", delay_ms=60_000), queue=queue)
            assert is_notified(waiter), queue
            drained(waiter)
    finally:
        waiter.close()


def test_arming_twice_keeps_the_same_file_descriptor(store: Store, wake: Waiter) -> None:
    drained(wake)
    number = wake.fileno()
    wake.arm()
    assert wake.fileno() == number
    put(store, "a")
    assert is_notified(wake)


def test_enqueue_from_another_thread_ends_the_wait(store: Store, wake: Waiter) -> None:
    drained(wake)
    ready = threading.Event()

    def produce() -> None:
        ready.wait()
        put(store, "a")

    producer = threading.Thread(target=produce)
    producer.start()
    try:
        ready.set()
        assert is_notified(wake)
    finally:
        producer.join()


def test_one_enqueue_of_several_jobs_wakes_every_idle_worker(store: Store, backend: Backend) -> None:
    handles = [backend.another(store) for _ in range(4)]
    waiters = [handle.wake_waiter([Q]) for handle in handles]
    got: list[str] = []

    def serve(number: int) -> None:
        if is_notified(waiters[number]):
            got.extend(claim.id for claim in take(handles[number], f"w{number}"))

    threads = [threading.Thread(target=serve, args=(number,)) for number in range(4)]
    try:
        for number, waiter in enumerate(waiters):
            register_worker(store, f"w{number}")
            drained(waiter)
        for thread in threads:
            thread.start()
        put(store, "a", "b", "c", "d")
        for thread in threads:
            thread.join(2 * DEADLINE_S)
        assert sorted(got) == ["a", "b", "c", "d"]
    finally:
        for waiter in waiters:
            waiter.close()


def test_closed_waiter_does_not_affect_other_waiters(store: Store) -> None:
    waiter, other = store.wake_waiter([Q]), store.wake_waiter([Q])
    waiter.arm()
    waiter.close()
    waiter.close()
    drained(other)
    put(store, "a")
    assert is_notified(other)
    other.close()
    put(store, "b")
