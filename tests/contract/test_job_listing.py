"""Reading jobs by id and listing them page by page."""

import pytest

from batchq.core.formats.states import COUNTED, ResultCode, State
from batchq.core.storage.store import Store
from batchq.errors import ConfigError
from batchq.job import Completed, Page
from tests.support.operations import (
    OUTCOMES,
    Q,
    a_job,
    acknowledge_one,
    listed,
    pages,
    put,
    put_in_state,
    register_worker,
    take,
)
from tests.support.stores import Backend


def fill_state(store: Store, state: State, count: int) -> list[str]:
    """Create `count` jobs in a state, and return their ids in listing order. Active jobs have no order."""
    ids = [f"j{n:03}" for n in range(count)]
    if state is State.DELAYED:
        put(store, *(a_job(id, delay_ms=60_000 + n // 3) for n, id in enumerate(ids)))
        return ids
    put(store, *(a_job(id, priority=(n % 3) - 1) for n, id in enumerate(ids)))
    order = listed(store, State.PENDING)
    if state is State.PENDING:
        return order
    claims = {claim.id: claim for claim in take(store, want=count)}
    for n, id in enumerate(order):
        if state is State.DEAD:
            acknowledge_one(store, OUTCOMES["bury"](claims[id]))
        elif state is State.COMPLETED:
            acknowledge_one(store, Completed(claims[id], b"1", 600_000 + 1000 * n))
    return order


@pytest.mark.parametrize("state", COUNTED)
@pytest.mark.parametrize("limit", [1, 2, 7, 19, 20, 100])
def test_pages_list_every_job_once(store: Store, state: State, limit: int) -> None:
    register_worker(store)
    ids = fill_state(store, state, 20)
    seen = [job.id for job in pages(store, state, limit=limit)]
    if state in (State.ACTIVE, State.DEAD):  # No order is promised within a worker, or within one millisecond.
        assert sorted(seen) == sorted(ids)
    else:
        assert seen == ids
    first = store.jobs(Q, state, limit=limit)
    assert len(first.jobs) <= max(limit, 1)
    assert all(job.state is state for job in first.jobs)


@pytest.mark.parametrize("state", COUNTED)
def test_unknown_queue_has_one_empty_page(store: Store, state: State) -> None:
    assert store.jobs("unseen", state) == Page((), "")


def test_paging_misses_no_pending_job_while_others_come_and_go(store: Store, clock: Backend) -> None:
    register_worker(store)
    put(store, *(a_job(f"j{n:02}", priority=(n % 3) - 1) for n in range(40)))
    order = listed(store, State.PENDING)
    gone: list[str] = []

    def between() -> None:
        gone.extend(claim.id for claim in take(store, want=2))
        late = [id for id in order[-9:] if id not in gone][-1]
        store.cancel(Q, [late])
        gone.append(late)
        put(store, a_job(f"new{len(gone)}", priority=1), a_job(f"new{len(gone)}b", priority=-1))

    seen = [job.id for job in pages(store, State.PENDING, limit=5, between=between)]
    assert set(order) - set(gone) <= set(seen)


def test_paging_misses_no_delayed_job_while_others_are_promoted(store: Store, clock: Backend) -> None:
    now = store.now_ms()
    put(store, *(a_job(f"j{n:02}", fire_ms=now + 1_000_000 + n * 100_000) for n in range(30)))
    clock.advance(900_000)

    def between() -> None:
        clock.advance(100_000)
        store.promote(Q)

    seen = [job.id for job in pages(store, State.DELAYED, limit=4, between=between)]
    stayed = listed(store, State.DELAYED)
    assert stayed
    assert set(stayed) <= set(seen)


def test_paging_misses_no_dead_job_while_others_are_requeued(store: Store) -> None:
    register_worker(store)
    fill_state(store, State.DEAD, 30)
    read_so_far: list[str] = []
    cursor, rounds = "", 0
    while True:
        page = store.jobs(Q, State.DEAD, cursor=cursor, limit=4)
        ids = [job.id for job in page.jobs]
        read_so_far += ids
        assert set(store.requeue(Q, ids).codes) <= {ResultCode.OK}
        cursor, rounds = page.cursor, rounds + 1
        if not cursor:
            break
        assert rounds < 100
    assert sorted(set(read_so_far)) == sorted(f"j{n:03}" for n in range(30))


@pytest.mark.parametrize("state", COUNTED)
@pytest.mark.parametrize("cursor", ["nonsense", "☃", "{}", "[1,2"])
def test_invalid_cursor_is_refused(store: Store, state: State, cursor: str) -> None:
    register_worker(store)
    fill_state(store, state, 3)
    with pytest.raises(ConfigError):
        store.jobs(Q, state, cursor=cursor)


def test_active_jobs_name_their_worker(store: Store) -> None:
    for worker in ("w2", "w1", "w3"):
        register_worker(store, worker)
    put(store, *(f"a{n}" for n in range(6)))
    for worker in ("w2", "w1", "w3"):
        take(store, worker, 2)
    jobs = list(pages(store, State.ACTIVE, limit=2))
    workers = [job.worker for job in jobs]
    assert sorted(workers) == ["w1", "w1", "w2", "w2", "w3", "w3"]
    assert len({tuple(workers[n : n + 2]) for n in (0, 2, 4)}) == 3
    assert {(job.id, job.worker) for job in jobs} >= {("a0", "w2"), ("a2", "w1"), ("a4", "w3")}


@pytest.mark.parametrize("state", COUNTED)
def test_get_and_listing_return_the_same_job(store: Store, state: State) -> None:
    register_worker(store)
    put_in_state(store, state)
    [job] = store.jobs(Q, state).jobs
    assert store.get(Q, "a") == job
    assert job.as_dict()["state"] == state.value


def test_get_returns_none_for_an_unknown_job(store: Store) -> None:
    put(store, "a", queue="images")
    assert store.get(Q, "a") is None
    assert store.get("unseen", "a") is None
