"""Shorthands for store operations, which use only the store contract."""

import select
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict
from typing import Any

from batchq.core.formats.batch import BatchStats
from batchq.core.formats.checkpoint import Progress, pack_checkpoint
from batchq.core.formats.states import COUNTED, TOTALS, ResultCode, State, unaccounted
from batchq.core.reporting import history
from batchq.core.storage.store import Store, Waiter
from batchq.job import (
    Buried,
    Claim,
    Completed,
    IdempotencyKey,
    Job,
    Lost,
    NewJob,
    Outcome,
    Released,
    Retried,
    Snoozed,
    new_id,
    pack_error,
    pack_row,
    random_name,
)
from tests.support.waiting import DEADLINE_S, until

#: The queue of most tests.
Q = "mail"
LEASE_MS = 15_000
#: Stores round times to whole milliseconds, some up and some down.
DRIFT_MS = 2
DAY_MS = 86_400_000


def a_job(id: str | None = None, *args: Any, **options: Any) -> NewJob:
    """Return a new job for the handler `send`. The options are passed to NewJob."""
    row = options.pop("row", None)
    return NewJob(new_id() if id is None else id, pack_row("send", args) if row is None else row, **options)


def put(store: Store, *jobs: NewJob | str, queue: str = Q) -> list[str]:
    """Enqueue jobs and return their ids. A string is the id of a plain job.

    A single job has no idempotency key, so that a plain one takes the store's short path.
    """
    batch = [a_job(job) if isinstance(job, str) else job for job in jobs]
    key = None if len(batch) == 1 else IdempotencyKey(random_name(), 1)
    assert store.enqueue(queue, batch, key).codes == [ResultCode.OK] * len(batch)
    return [job.id for job in batch]


def register_worker(store: Store, worker: str = "w1", *, queue: str = Q, lease_ms: int = LEASE_MS) -> str:
    """Register a worker and return its id."""
    assert store.register(queue, worker, lease_ms) is ResultCode.OK
    return worker


def take(store: Store, worker: str = "w1", want: int = 1, *, queue: str = Q) -> list[Claim]:
    """Claim jobs, regardless of how many the worker already holds."""
    answer = store.claim(queue, worker, want, 0)
    if answer.code is ResultCode.HELD:
        answer = store.claim(queue, worker, want, len(answer.claims))
    assert answer.code is ResultCode.OK, answer.code
    return list(answer.claims)


def take_all(store: Store, worker: str = "w1", *, queue: str = Q, want: int = 480) -> list[Claim]:
    """Claim until the queue is empty. One reply may hold fewer jobs than requested."""
    claims: list[Claim] = []
    while more := store.claim(queue, worker, want, len(claims)).claims:
        claims += more
    return claims


def active(store: Store, id: str, worker: str = "w1", *, queue: str = Q, **options: Any) -> Claim:
    """Enqueue and claim a job. The worker must be registered, and no other job may be pending."""
    put(store, a_job(id, **options), queue=queue)
    [claim] = take(store, worker, queue=queue)
    assert claim.id == id
    return claim


def pages(
    store: Store, state: State, *, queue: str = Q, limit: int = 100, between: Callable[[], object] = lambda: None
) -> Iterator[Job]:
    """Yield all jobs in a state, and call `between` after each page."""
    cursor = ""
    while True:
        page = store.jobs(queue, state, cursor=cursor, limit=limit)
        yield from page.jobs
        if not page.cursor:
            return
        cursor = page.cursor
        between()


def listed(store: Store, state: State, *, queue: str = Q) -> list[str]:
    """Return the ids of the jobs in a state, in order."""
    return [job.id for job in pages(store, state, queue=queue)]


def state_of(store: Store, id: str, *, queue: str = Q) -> State | None:
    job = store.get(queue, id)
    return job.state if job else None


def read(store: Store, id: str, *, queue: str = Q) -> Job:
    """Return a job that must exist."""
    job = store.get(queue, id)
    assert job is not None, f"{id} is gone"
    return job


def totals(store: Store, *, queue: str = Q) -> dict[str, int]:
    return store.stats(queue).totals


def nonzero(store: Store, *, queue: str = Q) -> dict[str, int]:
    """Return the queue's totals that are not zero."""
    return {name: n for name, n in totals(store, queue=queue).items() if n}


def snapshot(store: Store, *, queue: str = Q) -> dict[str, Any]:
    """Return the state of a queue, except for `fenced` and values that change with time."""
    stats = store.stats(queue)
    lists = {state.value: [asdict(job) for job in pages(store, state, queue=queue)] for state in COUNTED}
    lists["active"].sort(key=lambda job: str(job["id"]))
    return {
        "paused": stats.paused,
        "counts": stats.counts,
        "totals": {name: n for name, n in stats.totals.items() if name != "fenced"},
        "lists": lists,
        "leases": store.leases(queue).ends,
    }


def check_totals(store: Store) -> None:
    """Check that every queue's totals add up and that its counts match its listings."""
    for queue in store.queues():
        stats = store.stats(queue)
        assert set(stats.counts) == {state.value for state in COUNTED}
        assert set(stats.totals) == set(TOTALS)
        assert unaccounted(stats.counts, stats.totals) == 0, (queue, stats)
        lengths = {state.value: len(listed(store, state, queue=queue)) for state in COUNTED}
        assert lengths == stats.counts, queue


def expire(store: Store, *, queue: str = Q) -> None:
    """Purge expired results, as a master's sweep does."""
    while over := [job.id for job in store.jobs(queue, State.COMPLETED).jobs if job.since_ms <= store.now_ms()]:
        assert store.purge(queue, State.COMPLETED, over) == len(over)


def an_error(text: str = "boom", *, attempt: int = 1) -> bytes:
    return pack_error("ValueError", text, attempt=attempt, at_ms=1_767_225_600_000, worker="w1")


def retried(claim: Claim, delay_ms: int = 10_000, **options: Any) -> Retried:
    return Retried(claim, delay_ms, options.pop("max_attempts", 5), options.pop("error", an_error()), **options)


def lost(claim: Claim, delay_ms: int = 10_000, *, max_lost: int = 10, error: bytes | None = None) -> Lost:
    return Lost(claim, delay_ms, max_lost, an_error("lease expired") if error is None else error)


def acknowledge_one(
    store: Store, outcome: Outcome, worker: str = "w1", *, again: bool = False, queue: str = Q
) -> ResultCode:
    """Acknowledge one outcome."""
    [code] = store.acknowledge(queue, worker, [outcome], again=again)
    return code


#: A factory for each kind of outcome.
OUTCOMES: dict[str, Callable[[Claim], Outcome]] = {
    "complete": Completed,
    "retry": retried,
    "bury": lambda claim: Buried(claim, "buried", an_error()),
    "snooze": lambda claim: Snoozed(claim, 10_000),
    "release": Released,
}


def put_in_state(store: Store, state: State, id: str = "a", worker: str = "w1", *, given: bool = False) -> None:
    """Create a job in this state. The worker must be registered, and no other job may be pending."""
    if state is State.PENDING:
        put(store, a_job(id, given=given))
    elif state is State.DELAYED:
        put(store, a_job(id, delay_ms=60_000, given=given))
    else:
        claim = active(store, id, worker, given=given)
        if state is State.DEAD:
            assert acknowledge_one(store, Buried(claim, "buried", an_error()), worker) is ResultCode.OK
        elif state is State.COMPLETED:
            assert acknowledge_one(store, Completed(claim, b'"done"', 3_600_000), worker) is ResultCode.OK
    assert state_of(store, id) is state


def is_notified(waiter: Waiter, timeout_s: float = DEADLINE_S) -> bool:
    """Return whether an armed waiter is notified in time, and consume the notification."""
    deadline = time.monotonic() + timeout_s
    while (left := deadline - time.monotonic()) > 0:
        readable, _, _ = select.select([waiter], [], [], left)
        if readable and waiter.take():
            return True
        if readable:
            waiter.arm()
    return False


def recover(store: Store, worker: str, outcomes: list[Lost]) -> int:
    """Acknowledge a sealed worker's lost jobs and reap it, as a master does. Return how many it still holds."""
    store.acknowledge(Q, worker, outcomes, again=True)
    return store.reap(Q, worker)


def chunk_of(outcomes, now_ms, handler="send"):
    """Return the history chunk that a worker would send with these outcomes."""
    _, ids, tokens, rows, forgiven, *_ = zip(*(outcome.claim for outcome in outcomes), strict=True)
    zeros, extras = [0] * len(ids), [history.describe(outcome, with_message=True) for outcome in outcomes]
    positions = list(range(len(ids)))
    columns = history.Columns("w1", now_ms * 10**6, positions, ids, tokens, forgiven, *[zeros] * 4, extras)
    return history.pack(handler, columns, rows, is_completed=isinstance(outcomes[0], Completed), at_ms=now_ms)


def batch_stats(store: Store, id: str = "b") -> BatchStats:
    batch = store.batch(Q, id)
    assert batch is not None, f"{id} is gone"
    return batch


def save(store, claim, cursor, sequence=1, worker="w1"):
    data = pack_checkpoint(read(store, claim.id).enqueued_ms, b"%d" % cursor, Progress(cursor, 1000))
    return store.checkpoint(Q, worker, claim, sequence, data)


def promote_all(store: Store, queue: str = Q) -> None:
    """Promote a queue's delayed jobs on a real clock. A job without a delay may be due only in the next millisecond."""

    def is_done() -> bool:
        store.promote(queue)
        return store.stats(queue).counts["delayed"] == 0

    until(is_done, "no job is delayed")
