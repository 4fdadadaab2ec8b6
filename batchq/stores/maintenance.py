"""Bounded slices of a queue's maintenance. The master runs them between its other tasks, and the harness in a loop."""

from collections.abc import Callable, Iterable, Iterator
from math import inf
from typing import NamedTuple

from batchq import log
from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.chunks import chunked
from batchq.core.storage.store import MAX_JOBS, PROMOTE_LIMIT, Store
from batchq.features import listeners
from batchq.stores import dead_rows, removals

#: The most jobs that one slice of `delete_old` deletes.
DELETE_LIMIT = 200


class Sweep(NamedTuple):
    expired: int
    #: More jobs may be due or overdue already.
    has_more: bool
    #: The time until the next delayed job is due, if there is one.
    next_in_ms: float | None
    #: Enough other masters will wake for that job.
    is_left_to_others: bool


def discard_in_slices(store: Store, queue: str, batch_id: str) -> Iterator[object]:
    """Delete a leased batch and its jobs. Running jobs are asked to stop, and a later `sweep` finishes the work."""
    if not (ids := store.abandon(queue, batch_id)):
        return
    for chunk in chunked(ids, len):
        yield from store.cancel_in_slices(queue, chunk)
    for chunk in chunked(store.abandon(queue, batch_id), len):
        for state in (State.COMPLETED, State.DEAD):
            yield store.purge(queue, state, chunk)
    store.abandon(queue, batch_id)


def discard_batch(store: Store, queue: str, batch_id: str) -> None:
    for _ in discard_in_slices(store, queue, batch_id):
        pass


def sweep(
    store: Store,
    queue: str,
    *,
    on_dead: bool,
    discard: Callable[[Store, str, str], None] = discard_batch,
    master: str = "",
) -> Sweep:
    """Promote some due jobs, end some whose deadline has passed, and delete batches whose lease has ended."""
    promoted = store.promote(queue, master=master)
    for batch_id in promoted.abandoned:
        discard(store, queue, batch_id)
    # Every master sees the same overdue jobs, so only the one that ended a job reports it.
    codes = store.expire(queue, promoted.overdue, on_dead=on_dead) if promoted.overdue else ()
    if expired := codes.count(ResultCode.OK):
        log.event("warning", "jobs_expired", queue=queue, jobs=expired)
        ids = [one for one, code in zip(promoted.overdue, codes, strict=True) if code is ResultCode.OK]
        listeners.after_expiry(store, queue, ids)
        removals.record_expiry(store, queue, ids)
    has_more = promoted.moved >= PROMOTE_LIMIT or expired > MAX_JOBS // 2
    return Sweep(expired, has_more, promoted.next_in_ms, promoted.is_left_to_others)


def delete_old(store: Store, queue: str, *, dead_keep_ms: int, dead_limit: int | None) -> Iterator[int]:
    """Delete expired results, and dead jobs and runs that are too old or too many. Yields the jobs of each slice."""
    now_ms = store.estimate_now_ms(queue)
    yield from _delete(store, queue, State.COMPLETED, now_ms)
    dead = 0
    for deleted in _delete(store, queue, State.DEAD, now_ms - dead_keep_ms, inf if dead_limit is None else dead_limit):
        dead += deleted
        yield deleted
    if dead:
        log.event("warning", "expired", queue=queue, dead=dead, why="dead_keep or dead_limit")
    while store.monitor().trim_runs(queue):
        yield 0


def _old_ids(first: Iterable[tuple[str, int]], cutoff_ms: int, *, surplus: float) -> list[str]:
    """Return the ids of the first `surplus` jobs, and of those whose time is at most `cutoff_ms`."""
    return [job_id for n, (job_id, at_ms) in enumerate(first) if n < surplus or at_ms <= cutoff_ms]


def _halting(store: Store, queue: str, dead_ids: list[str]) -> list[str]:
    """Return the jobs that halt their sequences. Deleting one would silently let its sequence continue."""
    members = store.monitor().memberships(queue, dead_ids) if dead_ids else {}
    return [job_id for job_id, member in members.items() if member.is_halted]


def _delete(store: Store, queue: str, state: State, cutoff_ms: int, keep: float = inf) -> Iterator[int]:
    """Delete the jobs in a state whose time is at most `cutoff_ms`, and the oldest beyond a total of `keep`."""
    kept, last_kept = 0, ""
    imports: set[str] = set()
    while True:
        first, total = store.first_ended(queue, state, DELETE_LIMIT, last_kept)
        old = _old_ids(first, cutoff_ms, surplus=total - kept - keep)
        halted = _halting(store, queue, old) if state is State.DEAD else []
        held = store.hold_results(queue, old) if state is State.COMPLETED else []
        spared = {*halted, *held}
        ids = [job_id for job_id in old if job_id not in spared]
        ended_ms = dict(first)
        imports |= dead_rows.imports_of(store, queue, [job_id for job_id in ids if ended_ms[job_id] > cutoff_ms])
        imports = dead_rows.remember(store, imports)
        deleted = store.purge(queue, state, ids) if ids else 0
        # A full store may have room now.
        imports = dead_rows.remember(store, imports)
        if halted:
            kept, last_kept = kept + len(halted), halted[-1]
        yield deleted
        if len(old) < DELETE_LIMIT or (ids and not deleted):
            return
