"""Read pending and delayed jobs with their attempt history, for migration to another store."""

from __future__ import annotations

from typing import NamedTuple

from batchq.core.states import State
from batchq.spool.engine.database import Database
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
