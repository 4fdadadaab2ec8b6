"""Moves a spool's unfinished batches to Redis, around the move of their jobs. Each step can be repeated.

A batch begins in Redis with the counts of its ended jobs, and its other jobs join it as they move. It is closed there
only after the last of them has left the spool, so that its callbacks cannot run early.
"""

from batchq.core.util.json import orjson
from batchq.spool import SpoolStore
from batchq.stores.redis.store import RedisStore

#: How long a spool remembers the progress of a move.
PROGRESS_TTL_MS = 3650 * 86_400_000


def in_transit(spool: SpoolStore, queue: str) -> set[str]:
    """Return the ids of the batches that have moved, but are still open or still have jobs in the spool."""
    return set(orjson.loads(spool.expiring_value(f"move:batches:{queue}") or b"[]"))


def _save_in_transit(spool: SpoolStore, queue: str, ids: set[str]) -> None:
    spool.save_expiring_value(f"move:batches:{queue}", orjson.dumps(sorted(ids)), PROGRESS_TTL_MS)


def begin_batches(spool: SpoolStore, store: RedisStore, queue: str) -> set[str]:
    """Return the ids of the batches that the moved jobs can join."""
    leaving = spool.leaving_batches(queue)
    if leaving:
        _save_in_transit(spool, queue, in_transit(spool, queue) | {batch.id for batch, _ in leaving})
    joinable = set()
    for batch, ended in leaving:
        store.begin(queue, batch, ended=ended)
        # Purging the moved jobs would otherwise send the callbacks here.
        spool.mute_batch(queue, batch.id)
        stats = store.batch(queue, batch.id)
        if stats is not None and not stats.finished:
            joinable.add(batch.id)
    return joinable


def close_batches(spool: SpoolStore, store: RedisStore, queue: str) -> None:
    if not (ids := in_transit(spool, queue)):
        return
    remaining = set()
    for batch_id in ids:
        if (stats := spool.batch(queue, batch_id)) is None:
            continue
        if stats.finished:
            store.close_batch(queue, batch_id)
        else:
            remaining.add(batch_id)
    _save_in_transit(spool, queue, remaining)
