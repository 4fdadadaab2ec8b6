"""Cancels, purges, requeues or expedites all the jobs that a scan finds."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import Literal

from batchq.client.scan import Scan
from batchq.core.chunks import chunked
from batchq.core.states import ResultCode, State
from batchq.core.store import Store

Action = Literal["cancel", "purge", "requeue", "run"]


def changed(codes: Counter[ResultCode]) -> int:
    """Return how many jobs an action changed."""
    return codes[ResultCode.OK] + codes[ResultCode.CANCELLED] + codes[ResultCode.MARKED]


def apply_to_ids(action: Action, store: Store, queue: str, state: State, ids: Sequence[str]) -> Counter[ResultCode]:
    """Return how many of the jobs got each result code. `purge` deletes only those that are in `state`."""
    if action == "purge":
        purged = store.purge(queue, state, ids)
        return +Counter({ResultCode.OK: purged, ResultCode.UNKNOWN: len(ids) - purged})
    if action == "requeue":
        return Counter(store.requeue(queue, ids).codes)
    if action == "cancel":
        return Counter(store.cancel(queue, ids))
    return Counter(code for chunk in chunked(ids, len) for code in store.expedite(queue, chunk))


def _ids(scan: Scan, queue: str, state: State, before_ms: int | None) -> list[str]:
    matches = replace(scan, queues=[queue], states=[state]).matches()
    found = {one.id: one.enqueued_ms for one, _ in matches if before_ms is None or one.since_ms <= before_ms}
    # Requeued jobs join their sequences in this order.
    return sorted(found, key=found.__getitem__) if state is State.DEAD else list(found)


def count(scan: Scan, before_ms: int) -> int:
    """Return how many jobs `apply` would change."""
    if scan.selection:
        return sum(len(_ids(scan, queue, state, before_ms)) for queue in scan.queues for state in scan.states)
    return sum(scan.store.stats(queue).counts[state] for queue in scan.queues for state in scan.states)


def apply(action: Action, scan: Scan, before_ms: int | None = None, limit: int | None = None) -> Counter[ResultCode]:
    """Change up to `limit` matches, except those that were enqueued, or died, after `before_ms`."""
    store, began_ms = scan.store, scan.store.now_ms()
    codes: Counter[ResultCode] = Counter()
    for queue in scan.queues:
        # In this order, a job that becomes pending or active meanwhile is not missed.
        for state in sorted(scan.states, key=lambda one: (one is not State.DELAYED, one is not State.PENDING)):
            # All ids are read first, so that a job that returns to this state is not changed twice.
            ids = _ids(scan, queue, state, before_ms)
            if state is State.DELAYED and action != "run":
                # Blocked jobs are listed last. They must go first, or removing the job before one would start it.
                ids.reverse()
            while ids := ids[: None if limit is None else limit - changed(codes)]:
                results = apply_to_ids(action, store, queue, state, ids)
                codes += results
                # Redis pages pending jobs by position, so a scan misses some while workers claim. Scan again.
                is_incomplete = state is State.PENDING and changed(results)
                ids = _ids(scan, queue, state, before_ms or began_ms) if is_incomplete else []
    return codes
