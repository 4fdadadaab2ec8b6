"""The part of `ready` for jobs with a group. Within a priority, the groups that have ready jobs take turns.

A turn lasts for as many jobs as the group's weight. While a priority has groups with ready jobs, its jobs without a
group take part as the group "".
"""

from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain, pairwise
from typing import Final, NamedTuple

from batchq.spool.engine import records
from batchq.spool.engine.database import QueueTransaction
from batchq.spool.engine.schema import PENDING, enable_ordering, sql

#: This is added to the `place` of a ready job with a group, so that the index of pending jobs has the others first.
PLACE_OFFSET: Final = 2**52
#: Every such place is above this, and every other one is below.
PLACE_BOUNDARY: Final = PLACE_OFFSET // 2

_NEW_JOB = sql("SELECT seq,rank,state,place FROM job WHERE queue=? AND id=?")
_ASSIGN = sql("INSERT OR REPLACE INTO group_member(queue,seq,rank,name,weight) VALUES(?,?,?,?,?)")
_MEMBER = sql("SELECT rank,name FROM group_member WHERE queue=? AND seq=?")
_SET_MEMBER_PLACE = sql("UPDATE group_member SET place=? WHERE queue=? AND seq=?")
_SET_JOB_PLACE = sql(f"UPDATE job SET place=?+{PLACE_OFFSET} WHERE seq=?")
_RANK = sql("SELECT rank FROM job WHERE seq=?")
_ready_members = records.ListStatement(
    "SELECT seq,rank,name FROM group_member WHERE queue=?1 AND seq IN ({}) AND +place IS NOT NULL"
)
_unlink = records.ListStatement("UPDATE group_member SET place=NULL WHERE queue=?1 AND seq IN ({})")
_forget = records.ListStatement("DELETE FROM group_member WHERE queue=?1 AND seq IN ({})")

_GROUPED_JOBS = sql(
    "SELECT m.seq,weight FROM group_member m INDEXED BY group_member_ready CROSS JOIN job ON job.seq=m.seq "
    f"WHERE m.queue=? AND m.rank=? AND name=? AND m.place IS NOT NULL AND +state={PENDING} "
    "ORDER BY m.place LIMIT ? OFFSET ?"
)
_UNGROUPED = f"FROM job WHERE state={PENDING} AND queue=?1 AND rank={{}} AND place<{PLACE_BOUNDARY} ORDER BY place"
_UNGROUPED_JOBS = sql(f"SELECT seq,1 {_UNGROUPED.format('?2')} LIMIT ?3 OFFSET ?4")
_NEXT_RANK = sql(
    "SELECT rank,"
    f"(SELECT seq FROM job WHERE state={PENDING} AND queue=?1 AND rank<t.rank ORDER BY rank,place LIMIT 1),"
    f"(SELECT seq {_UNGROUPED.format('t.rank')} LIMIT 1) "
    "FROM group_turn t WHERE queue=?1 ORDER BY rank LIMIT 1"
)
_NEXT_TURNS = sql("SELECT rank,name,position,taken FROM group_turn WHERE queue=? AND rank=? ORDER BY position LIMIT ?")
_JOIN_TURNS = sql("INSERT OR IGNORE INTO group_turn(queue,rank,name,position,taken) VALUES(?,?,?,?,0)")
_SET_TURN = sql("INSERT OR REPLACE INTO group_turn(queue,rank,name,position,taken) VALUES(?,?,?,?,?)")
_LEAVE_TURNS = sql("DELETE FROM group_turn WHERE queue=? AND rank=? AND name=?")
_ANY_GROUP = sql("SELECT 1 FROM group_turn WHERE queue=? AND rank=? AND name>'' LIMIT 1")


class Turn(NamedTuple):
    """A row of `group_turn`."""

    rank: int
    group: str
    position: int
    taken: int


class NextJob(NamedTuple):
    """A job that is about to be claimed."""

    seq: int
    #: Its group's turn once it has been claimed. None if no groups take turns at its priority.
    turn: Turn | None = None
    #: Whether it is its group's last ready job.
    is_last: bool = False


def assign(tx: QueueTransaction, groups: Mapping[str, tuple[str, int]]) -> None:
    """Record the group and weight of each job that has just been stored, by id."""
    enable_ordering(tx.db)
    tx.has_groups = True
    for job_id, (name, weight) in groups.items():
        [[seq, rank, state, place]] = tx.db.execute(_NEW_JOB, (tx.queue, job_id))
        tx.db.execute(_ASSIGN, (tx.queue, seq, rank, name, weight))
        if state == PENDING:
            _link(tx, seq, place, (rank, name))


def line_of(tx: QueueTransaction, seq: int) -> tuple[int, str] | None:
    """Return a job's rank and group, if it has a group."""
    line: tuple[int, str] | None = tx.db.execute(_MEMBER, (tx.queue, seq)).fetchone()
    return line


def push(tx: QueueTransaction, seqs: Sequence[int], places: Sequence[int], first_turn: int | None) -> None:
    """Take jobs that have just become pending. Without `first_turn`, a group keeps its turn or gets the last."""
    numbered = list(enumerate(seqs))
    for n, seq in numbered if first_turn is None else reversed(numbered):
        turn = None if first_turn is None else first_turn + n
        if line := line_of(tx, seq):
            _link(tx, seq, places[n], line, turn)
        elif turn is not None and n == 0:
            [[rank]] = tx.db.execute(_RANK, (seq,))
            if tx.exists(_ANY_GROUP, rank):
                tx.db.execute(_SET_TURN, (tx.queue, rank, "", turn, 0))


def _link(tx: QueueTransaction, seq: int, place: int, line: tuple[int, str], turn: int | None = None) -> None:
    tx.db.execute(_SET_JOB_PLACE, (place, seq))
    tx.db.execute(_SET_MEMBER_PLACE, (place, tx.queue, seq))
    if turn is not None:
        tx.db.execute(_SET_TURN, (tx.queue, *line, turn, 0))
    else:
        tx.db.execute(_JOIN_TURNS, (tx.queue, *line, tx.next_position()))


def next_jobs(tx: QueueTransaction, want: int) -> list[NextJob]:
    """Return up to `want` of the jobs that run next, in order. Returns none only if no group has ready jobs."""
    while row := tx.db.execute(_NEXT_RANK, (tx.queue,)).fetchone():
        rank, more_urgent, ungrouped = row
        if more_urgent is not None:
            return [NextJob(more_urgent)]
        if ungrouped is not None:
            tx.db.execute(_JOIN_TURNS, (tx.queue, rank, "", tx.next_position()))
        turns = list(map(Turn._make, tx.db.execute(_NEXT_TURNS, (tx.queue, rank, want))))
        if jobs := _in_turns(tx, deque(turns), want):
            return jobs
        tx.db.execute(_LEAVE_TURNS, (tx.queue, rank, turns[0].group))
    return []


def _in_turns(tx: QueueTransaction, turns: deque[Turn], want: int) -> list[NextJob]:
    """Go through the turns without storing anything, and stop early at one that has no job."""
    # One job more than a group's share shows whether it has any left.
    limit = want // len(turns) + 2
    ready = {turn.group: pairwise(chain(_ready_jobs(tx, turn.rank, turn.group, limit), [None])) for turn in turns}
    jobs: list[NextJob] = []
    while turns and len(jobs) < want:
        rank, name, position, taken = turns.popleft()
        job, following = next(ready[name], (None, None))
        if job is None:
            break
        seq, weight = job
        is_ending = taken + 1 >= weight
        turn = Turn(rank, name, tx.next_position(), 0) if is_ending else Turn(rank, name, position, taken + 1)
        jobs.append(NextJob(seq, turn, following is None))
        if following is not None:
            turns.insert(len(turns) if is_ending else 0, turn)
    return jobs


def use_turns(tx: QueueTransaction, jobs: Sequence[NextJob]) -> None:
    """Record that the first jobs from `next_jobs` have been claimed."""
    if (last_turn := jobs[-1].turn) is None:
        return
    _unlink(tx, [job.seq for job in jobs])
    by_group = {turn.group: (turn, is_last) for _, turn, is_last in jobs if turn}
    for turn, is_last in by_group.values():
        if is_last:
            tx.db.execute(_LEAVE_TURNS, (tx.queue, turn.rank, turn.group))
        else:
            tx.db.execute(_SET_TURN, (tx.queue, *turn))
    # A lone turn is kept until it is used, or a group that is refilled before each claim would always be ahead.
    if not last_turn.group:
        _remove_lone_turn(tx, last_turn.rank)


def remove(tx: QueueTransaction, seqs: Sequence[int]) -> None:
    """Take jobs that end out of their groups' ready jobs."""
    for seq, rank, name in _ready_members(tx, seqs):
        tx.db.execute(_SET_MEMBER_PLACE, (None, tx.queue, seq))
        if not any(_ready_jobs(tx, rank, name, 1)):
            tx.db.execute(_LEAVE_TURNS, (tx.queue, rank, name))
            _remove_lone_turn(tx, rank)


def forget(tx: QueueTransaction, seqs: Sequence[int]) -> None:
    _forget(tx, seqs)


def _ready_jobs(tx: QueueTransaction, rank: int, name: str, limit: int) -> Iterator[tuple[int, int]]:
    """Yield the row id and weight of a group's ready jobs. The first query reads `limit` of them."""
    statement, group = (_GROUPED_JOBS, (tx.queue, rank, name)) if name else (_UNGROUPED_JOBS, (tx.queue, rank))
    offset = 0
    while True:
        jobs = tx.db.execute(statement, (*group, limit, offset)).fetchall()
        yield from jobs
        if len(jobs) < limit:
            return
        offset, limit = offset + limit, 2 * limit


def _remove_lone_turn(tx: QueueTransaction, rank: int) -> None:
    """Jobs without a group need no turn once they are alone."""
    if not tx.exists(_ANY_GROUP, rank):
        tx.db.execute(_LEAVE_TURNS, (tx.queue, rank, ""))
