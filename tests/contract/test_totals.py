"""A queue's totals, which account for every job, also under concurrent use."""

import random
import threading
from collections import Counter

import pytest

from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.store import Store
from batchq.job import Claim, Completed, Outcome
from tests.support.operations import (
    OUTCOMES,
    Q,
    a_job,
    acknowledge_one,
    check_totals,
    listed,
    lost,
    nonzero,
    put,
    recover,
    register_worker,
    retried,
    take,
    totals,
)
from tests.support.stores import Backend
from tests.support.waiting import DEADLINE_S


def test_each_operation_increments_its_total(store: Store, clock: Backend) -> None:
    register_worker(store, "w1")
    register_worker(store, "w2")
    names = ["completed", "retried", "spent", "crashed", "timed", "buried", "snoozed", "released", "marked", "lost"]
    put(store, *names)
    claims = {claim.id: claim for claim in take(store, want=9)}
    [held_by_other] = take(store, "w2")
    store.cancel(Q, ["marked"])
    acknowledge_one(store, Completed(claims["completed"]))
    acknowledge_one(store, retried(claims["retried"]))
    acknowledge_one(store, retried(claims["spent"], max_attempts=1))
    acknowledge_one(store, retried(claims["crashed"], cause="crashed"))
    acknowledge_one(store, retried(claims["timed"], cause="timed_out", max_attempts=1))
    acknowledge_one(store, OUTCOMES["bury"](claims["buried"]))
    acknowledge_one(store, OUTCOMES["snooze"](claims["snoozed"]))
    acknowledge_one(store, OUTCOMES["release"](claims["released"]))
    acknowledge_one(store, OUTCOMES["release"](claims["marked"]))
    acknowledge_one(store, Completed(claims["completed"]))
    store.seal(Q, "w2")
    recover(store, "w2", [lost(held_by_other)])
    put(store, "cancelled", a_job("purged", delay_ms=60_000))
    store.cancel(Q, ["cancelled"])
    store.purge(Q, State.DELAYED, ["purged"])
    store.requeue(Q, ["spent"])
    clock.advance(20_000)
    assert store.promote(Q).moved == 4
    assert nonzero(store) == {
        "enqueued": 12,
        "requeued": 1,
        "completed": 1,
        "dead": 3,
        "cancelled": 2,
        "purged": 1,
        "retried": 2,
        "snoozed": 1,
        "released": 1,
        "promoted": 4,
        "reaped": 1,
        "crashed": 1,
        "timed_out": 1,
        "lost": 1,
        "fenced": 1,
    }
    assert store.stats(Q).counts == {"pending": 6, "delayed": 0, "active": 0, "completed": 0, "dead": 2}


@pytest.mark.gate
def test_totals_account_for_every_job_during_random_operations(store: Store, clock: Backend) -> None:
    rng = random.Random(20260101)
    workers = [register_worker(store, f"w{n}") for n in range(3)]
    claims: list[tuple[str, Claim]] = []
    for step in range(250):
        ids = [f"j{rng.randrange(40)}" for _ in range(rng.randrange(1, 6))]
        worker = rng.choice(workers)
        match rng.randrange(9):
            case 0 | 1:
                store.enqueue(
                    Q, [a_job(id, priority=rng.randrange(-1, 2), delay_ms=rng.choice([0, 9_000])) for id in ids]
                )
            case 2 | 3:
                claims += [(worker, claim) for claim in take(store, worker, 4)]
            case 4 | 5 if claims:
                holder, claim = rng.choice(claims)
                acknowledge_one(store, rng.choice(list(OUTCOMES.values()))(claim), holder, again=rng.random() < 0.2)
            case 6:
                store.cancel(Q, ids)
            case 7:
                store.requeue(Q, ids)
            case 8:
                store.purge(Q, rng.choice([State.PENDING, State.DELAYED, State.DEAD]), ids)
            case _:
                clock.advance(5_000)
        if step % 10 == 0:
            check_totals(store)
    assert totals(store)["enqueued"] > 20


def test_concurrent_workers_run_each_job_once_and_totals_stay_consistent(store: Store) -> None:
    ids = [f"j{n}" for n in range(400)]
    store.enqueue(Q, [a_job(id) for id in ids])
    workers = [register_worker(store, f"w{n}") for n in range(4)]
    got: dict[str, list[str]] = {worker: [] for worker in workers}
    failures: list[BaseException] = []
    done = threading.Event()

    def work(worker: str) -> None:
        try:
            outcomes: list[Outcome] = []
            while True:
                reply = store.exchange(Q, worker, outcomes, 7, 0)
                assert set(reply.codes) <= {ResultCode.OK}
                assert reply.claimed.code is ResultCode.OK
                if not reply.claimed.claims:
                    return
                got[worker] += [claim.id for claim in reply.claimed.claims]
                outcomes = [Completed(claim) for claim in reply.claimed.claims]
        except BaseException as error:  # noqa: BLE001 - the main thread asserts on it
            failures.append(error)

    def check_stats() -> None:
        try:
            while not done.is_set():
                stats = store.stats(Q)
                accounted = stats.counts["pending"] + stats.counts["active"] + stats.totals["completed"]
                assert accounted == stats.totals["enqueued"], stats
        except BaseException as error:  # noqa: BLE001 - the main thread asserts on it
            failures.append(error)

    checker = threading.Thread(target=check_stats)
    checker.start()
    threads = [threading.Thread(target=work, args=(worker,)) for worker in workers]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(DEADLINE_S)
    done.set()
    checker.join(DEADLINE_S)
    assert failures == []
    assert Counter(id for taken in got.values() for id in taken) == Counter(ids)
    assert totals(store)["completed"] == 400


def test_concurrent_producers_store_each_id_once(store: Store) -> None:
    codes: list[ResultCode] = []
    lock = threading.Lock()

    def produce(name: str) -> None:
        for n in range(50):
            reply = store.enqueue(Q, [a_job(f"{name}{n}"), a_job(f"{name}{n}-b", priority=n % 3)]).codes
            with lock:
                codes.extend(reply)

    threads = [threading.Thread(target=produce, args=(name,)) for name in ("a", "b", "same", "same")]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(DEADLINE_S)
    assert Counter(codes) == {ResultCode.OK: 300, ResultCode.KNOWN: 100}
    assert len(listed(store, State.PENDING)) == 300
