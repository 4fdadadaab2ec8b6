"""The order of the jobs that wait for a limiter: by priority, then by the turns of their groups, then by position.

`batchq.core.storage.gates` describes lines, and `permits` keeps their jobs. Their turns are in the table `line_turn`. A
limiter that has only the line with its own name needs no turns.
"""

from typing import NamedTuple

from batchq.core.storage.gates import Line
from batchq.spool.engine import permits
from batchq.spool.engine.database import QueueTransaction
from batchq.spool.engine.permits import WaitingJob
from batchq.spool.engine.schema import sql

_JOB = sql(
    "SELECT -job.rank,coalesce(name,''),coalesce(weight,1) FROM job "
    "LEFT JOIN group_member m ON m.queue=job.queue AND m.seq=job.seq WHERE job.queue=? AND id=?"
)
_NEXT_TURN = sql(
    "SELECT rank,position,line FROM line_turn WHERE queue=? AND gate=? AND (rank,position)>(?,?) "
    "ORDER BY rank,position LIMIT 1"
)
_TURN = sql("SELECT rank,position,taken FROM line_turn WHERE queue=? AND line=?")
_SET_TURN = sql("INSERT OR REPLACE INTO line_turn(queue,line,gate,rank,position,taken) VALUES(?,?,?,?,?,?)")
_COUNT_TAKEN = sql("UPDATE line_turn SET taken=taken+1 WHERE queue=? AND line=?")
_DELETE_TURN = sql("DELETE FROM line_turn WHERE queue=? AND line=?")

#: A rank and position before those of every turn.
_START = (-101, 0)


class _Turn(NamedTuple):
    rank: int
    position: int
    taken: int


def of_job(tx: QueueTransaction, name: str, job_id: str) -> Line:
    """Return the line in which a job would wait for a limiter."""
    [[priority, group, _]] = tx.db.execute(_JOB, (tx.queue, job_id))
    return Line(name, priority, group)


# -- turns


def _read_turn(tx: QueueTransaction, line: str) -> _Turn | None:
    row = tx.db.execute(_TURN, (tx.queue, line)).fetchone()
    return None if row is None else _Turn._make(row)


def _move_turn(tx: QueueTransaction, line: Line, *, to_front: bool = False, taken: int = 0) -> None:
    position = -tx.next_position() if to_front else tx.next_position()
    tx.db.execute(_SET_TURN, (tx.queue, line.name, line.limiter, -line.priority, position, taken))


def join(tx: QueueTransaction, line: Line, returned_id: str | None = None) -> None:
    """Make sure that a line with jobs has a turn, if it needs one.

    `returned_id` is a job that was taken from it in vain. The line gets the next turn, where that job no longer counts.
    """
    if not tx.exists(_NEXT_TURN, line.limiter, *_START):
        if line.name == line.limiter:
            return
        if permits.next_waiter(tx, line.limiter):
            _move_turn(tx, Line(line.limiter))
    turn = _read_turn(tx, line.name)
    if turn is None:
        _move_turn(tx, line, to_front=returned_id is not None)
    elif returned_id is not None:
        [[_, _, weight]] = tx.db.execute(_JOB, (tx.queue, returned_id))
        _move_turn(tx, line, to_front=True, taken=(turn.taken - 1) % max(1, weight))


def leave_if_empty(tx: QueueTransaction, line: str) -> None:
    """Call this after removing a job from a line."""
    if not permits.next_waiter(tx, line):
        tx.db.execute(_DELETE_TURN, (tx.queue, line))


# -- waiting jobs


def _next_head(tx: QueueTransaction, name: str, after: tuple[int, int]) -> WaitingJob | None:
    """Return the first job of the next line to have a turn. Removes the turns of empty lines."""
    while row := tx.db.execute(_NEXT_TURN, (tx.queue, name, *after)).fetchone():
        if head := permits.next_waiter(tx, row[2]):
            return head
        tx.db.execute(_DELETE_TURN, (tx.queue, row[2]))
    return None


def first(tx: QueueTransaction, name: str) -> WaitingJob | None:
    """Return the job that a limiter wakes next."""
    if Line.parse(name).limiter != name:
        # Release 0.3.0 takes a line for a limiter without limits, and may have stored it as one.
        return None
    return _next_head(tx, name, _START) or permits.next_waiter(tx, name)


def after(tx: QueueTransaction, name: str, job: WaitingJob) -> WaitingJob | None:
    """Return the job behind this one in its line, or else the first job of the next line."""
    if behind := permits.next_waiter(tx, job.line, job.position):
        return behind
    turn = _read_turn(tx, job.line)
    return _next_head(tx, name, (turn.rank, turn.position)) if turn else None


def take(tx: QueueTransaction, job: WaitingJob) -> None:
    """Remove a job that `first` or `after` returned, and count it towards its line's turn."""
    permits.remove_waiter(tx, job.line, job.position)
    if (turn := _read_turn(tx, job.line)) is None:
        return
    [[_, _, weight]] = tx.db.execute(_JOB, (tx.queue, job.id))
    if turn.taken + 1 < weight:
        tx.db.execute(_COUNT_TAKEN, (tx.queue, job.line))
    else:
        _move_turn(tx, Line.parse(job.line))
    leave_if_empty(tx, job.line)
