"""The history of attempts. `batchq.core.reporting.history` describes its chunks, their names and their streams."""

import math
import sqlite3
from collections.abc import Sequence
from contextlib import suppress

from batchq.core.formats.states import ResultCode
from batchq.core.reporting.history import UNRECORDED, Chunk, ChunkName
from batchq.spool.engine.schema import sql

#: The most chunks that one step deletes, and the most steps in one transaction.
_STEP, _MAX_STEPS = 100, 10

_INSERT = sql("INSERT OR IGNORE INTO run_chunk(queue,name,size,data) VALUES(?,?,?,?)")
_OLDEST = sql(f"SELECT name,size FROM run_chunk WHERE queue=? AND name>? AND name<? ORDER BY name LIMIT {_STEP}")
_DELETE = sql("DELETE FROM run_chunk WHERE queue=? AND name>? AND name<=?")
_ADD_BYTES = sql(
    "INSERT INTO run_stream(queue,name,size) VALUES(?,?,?) "
    "ON CONFLICT(queue,name) DO UPDATE SET size=size+excluded.size"
)
_DELETE_EMPTY = sql("DELETE FROM run_stream WHERE queue=? AND name=? AND size<=0")
_TOTAL = sql("SELECT total(size) FROM run_stream WHERE queue=?")
_SIZE = sql("SELECT total(size) FROM run_stream WHERE queue=? AND name=?")
_ADD_GAP = sql(
    "INSERT INTO run_gap(queue,name,at) VALUES(?,?,?) ON CONFLICT(queue,name) DO UPDATE SET at=max(at,excluded.at)"
)
GAPS = sql("SELECT name,CAST(at AS INTEGER) FROM run_gap WHERE queue=?")
STREAMS = sql("SELECT name,size FROM run_stream WHERE queue=?")
NAMES = sql("SELECT name FROM run_chunk WHERE queue=?")
DATA = sql("SELECT CAST(data AS BLOB) FROM run_chunk WHERE queue=? AND name=?")


def add(
    db: sqlite3.Connection, queue: str, chunks: Sequence[Chunk], codes: Sequence[ResultCode], max_bytes: int
) -> None:
    # Release 0.3.0 reads these codes too, and knows only DEAD.
    codes = [ResultCode.DEAD if code is ResultCode.DEAD_BEHIND_CIRCUIT else code for code in codes]
    first_line = " ".join(codes).encode() if codes.count(ResultCode.OK) < len(codes) else b""
    for chunk in chunks:
        _insert(db, queue, chunk, first_line)
    _shrink(db, queue, max_bytes)


def add_removals(
    db: sqlite3.Connection, queue: str, chunks: Sequence[Chunk], gap_ms: int | None, max_bytes: int
) -> None:
    """Store chunks of removals, and keep each of their streams within `max_bytes`."""
    if gap_ms is not None:
        db.execute(_ADD_GAP, (queue, UNRECORDED, gap_ms))
    for chunk in chunks:
        stream = _insert(db, queue, chunk, b"")
        [[size]] = db.execute(_SIZE, (queue, stream))
        if size > max_bytes:
            _delete_oldest(db, queue, stream, f"{stream}!", size - max_bytes)


def _insert(db: sqlite3.Connection, queue: str, chunk: Chunk, first_line: bytes) -> str:
    """Return the chunk's stream."""
    name = ChunkName.parse(chunk.name)
    if db.execute(_INSERT, (queue, chunk.name, name.size, first_line + chunk.data)).rowcount:
        db.execute(_ADD_BYTES, (queue, name.stream, name.size))
    return name.stream


def trim(db: sqlite3.Connection, queue: str, cutoff_ms: int, max_bytes: int) -> bool:
    """Delete some chunks that are too old or over the limit. Returns whether there may be more."""
    steps = 0
    for stream, _ in db.execute(STREAMS, (queue,)).fetchall():
        count = _delete_oldest(db, queue, stream, f"{stream} {cutoff_ms:013d}", math.inf)
        if count > 0:
            steps += 1
        if count == _STEP or steps == _MAX_STEPS:
            return True
    return _shrink(db, queue, max_bytes)


def _shrink(db: sqlite3.Connection, queue: str, max_bytes: int) -> bool:
    """Take from the largest stream, so that a busy handler cannot erase a rare one's runs."""
    for _ in range(_MAX_STEPS):
        [[total]] = db.execute(_TOTAL, (queue,))
        if total <= max_bytes:
            return False
        stream, size = max(db.execute(STREAMS, (queue,)), key=lambda row: row[::-1])
        # Deleting a little more than necessary spares the next calls this work.
        if not _delete_oldest(db, queue, stream, f"{stream}!", min(total - max_bytes, size / 4) + size / 100):
            _subtract(db, queue, stream, size)
    return True


def _delete_oldest(db: sqlite3.Connection, queue: str, stream: str, stop: str, wanted_bytes: float) -> int:
    """Delete a stream's oldest chunks that sort before `stop`, until they add up to `wanted_bytes`. Counts them."""
    count, freed, last = 0, 0, ""
    for name, size in db.execute(_OLDEST, (queue, f"{stream} ", stop)).fetchall():
        if freed >= wanted_bytes:
            break
        count, freed, last = count + 1, freed + size, name
    if count:
        db.execute(_DELETE, (queue, f"{stream} ", last))
        _subtract(db, queue, stream, freed)
        with suppress(ValueError):
            db.execute(_ADD_GAP, (queue, stream, ChunkName.parse(last).at_ms))
    return count


def _subtract(db: sqlite3.Connection, queue: str, stream: str, size: int) -> None:
    db.execute(_ADD_BYTES, (queue, stream, -size))
    db.execute(_DELETE_EMPTY, (queue, stream))
