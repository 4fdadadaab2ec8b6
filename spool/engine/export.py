"""Read waiting jobs with their attempt history, and unfinished batches, for migration to another store."""

from typing import NamedTuple

from batchq.core.formats.batch import NOT_ENDED, NewBatch
from batchq.core.formats.states import State
from batchq.core.util.json import orjson
from batchq.job import IdempotencyKey
from batchq.spool.engine.database import Database, QueueTransaction
from batchq.spool.engine.delayed import BLOCKED
from batchq.spool.engine.records import HISTORY
from batchq.spool.engine.schema import DELAYED, PENDING, sql

_NUMBERS = ("-rank", "at", "attempts", "forgiven", "crashes", "lost", "given")
# The casts keep a value of the wrong type from reaching the other store.
_COLUMNS = f"id,{','.join(f'CAST({name} AS INTEGER)' for name in _NUMBERS)},CAST(row AS BLOB),{HISTORY},batch"
_LISTS = {
    State.PENDING: sql(f"SELECT {_COLUMNS} FROM job WHERE state={PENDING} AND queue=? ORDER BY rank,place LIMIT ?"),
    State.DELAYED: sql(
        f"SELECT {_COLUMNS} FROM job WHERE state={DELAYED} AND queue=? AND at<{BLOCKED} ORDER BY at,place LIMIT ?"
    ),
}
# A leased batch belongs to a `map` call, which cannot follow it. An open batch has sent callbacks only if it has moved.
_BATCHES = sql(
    "SELECT id,name,CASE WHEN told_complete THEN x'' ELSE on_complete END,"
    "CASE WHEN told_success THEN x'' ELSE on_success END,completed,dead,cancelled FROM batch "
    f"WHERE queue=?1 AND (ended={NOT_ENDED} OR NOT (closed OR told_complete)) "
    "AND NOT EXISTS(SELECT 1 FROM batch_lease WHERE queue=?1 AND id=batch.id)"
)
_MUTE = sql("UPDATE batch SET told_complete=1,told_success=1 WHERE queue=? AND id=?")
_IMPORT_KEYS = sql("SELECT lane,n,at FROM mark WHERE queue=? AND lane GLOB 'import-*'")


class ExportedBatch(NamedTuple):
    #: Has only the callbacks that have not been sent.
    batch: NewBatch
    #: How many of its jobs have completed, died and been cancelled.
    ended: tuple[int, int, int]


class ExportedJob(NamedTuple):
    """A job as it is stored."""

    id: str
    priority: int
    #: The due time of a delayed job, by this host's clock.
    at_ms: int
    attempts: int
    forgiven: int
    crashes: int
    lost: int
    given: bool
    #: Includes the store's times.
    row: bytes
    #: JSON objects, one per line and newest first.
    errors: bytes
    batch: str


def leaving(database: Database, queue: str, state: State, limit: int) -> list[ExportedJob]:
    """Return the first pending jobs in claim order, or the first delayed ones by due time.

    A blocked job is left out until the jobs before it are purged, so that a sequence moves in order.
    """
    return [
        ExportedJob._make((*first, bool(given), bytes(row), bytes(errors or b""), str(batch or "")))
        for *first, given, row, errors, batch in database.query(_LISTS[state], (queue, limit))
    ]


def leaving_batches(database: Database, queue: str) -> list[ExportedBatch]:
    return [
        ExportedBatch(NewBatch(batch_id, orjson.loads(name), on_complete, on_success), (completed, dead, cancelled))
        for batch_id, name, on_complete, on_success, completed, dead, cancelled in database.query(_BATCHES, (queue,))
    ]


def mute_batch(tx: QueueTransaction, batch_id: str) -> int:
    return tx.db.execute(_MUTE, (tx.queue, batch_id)).rowcount


def import_keys(database: Database, queue: str) -> list[tuple[IdempotencyKey, int]]:
    return [(IdempotencyKey(stream, number), at) for stream, number, at in database.query(_IMPORT_KEYS, (queue,))]
