"""Sequences: jobs that run one at a time, in the order of their enqueue.

The first job of a sequence is in its usual state. The others are blocked: they are delayed without a due time.
"""

import sqlite3
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from batchq.core.storage.sequences import Membership
from batchq.spool.engine import delayed, records
from batchq.spool.engine.database import QueueTransaction
from batchq.spool.engine.schema import enable_ordering, sql

#: Finds the number of blocked jobs of the queue `?1`. It is stored, because `max_pending` needs it for each enqueue.
COUNT_BLOCKED = sql("SELECT coalesce((SELECT CAST(jobs AS INTEGER) FROM blocked WHERE queue=?1),0)")
_ADD_BLOCKED = sql("INSERT INTO blocked(queue,jobs) VALUES(?1,?2) ON CONFLICT(queue) DO UPDATE SET jobs=jobs+?2")
_NONE_BLOCKED = sql("DELETE FROM blocked WHERE queue=? AND jobs<=0")
_JOIN = sql(
    "INSERT OR REPLACE INTO sequence_member(queue,seq,id,name,due,halts,blocked,position) "
    "SELECT queue,seq,id,?3,?4,?5,?6,?7 FROM job WHERE queue=?1 AND id=?2"
)
_FIRST = sql(
    "SELECT seq,blocked,CAST(due AS INTEGER) FROM sequence_member "
    "WHERE queue=? AND name=? AND position IS NOT NULL ORDER BY position LIMIT 1"
)
_MEMBER = sql("SELECT name,position,halts,blocked FROM sequence_member WHERE queue=? AND seq=?")
_LATER = sql("SELECT 1 FROM sequence_member WHERE queue=? AND name=? AND position>? LIMIT 1")
_MEMBERSHIP = sql(
    "SELECT name,seq,halted IS NOT NULL FROM sequence_member "
    "WHERE queue=?1 AND seq=(SELECT seq FROM job WHERE queue=?1 AND id=?2)"
)
_SAVE = sql("UPDATE sequence_member SET position=?,halted=?,blocked=0 WHERE queue=? AND seq=?")
_CLEAR_DUE = sql("UPDATE sequence_member SET due=0 WHERE queue=? AND seq=?")
_BLOCK = sql("UPDATE sequence_member SET blocked=1,due=max(due,?) WHERE queue=? AND seq=?")
_UNBLOCK = sql("UPDATE sequence_member SET blocked=0 WHERE queue=? AND seq=?")
_forget = records.ListStatement("DELETE FROM sequence_member WHERE queue=?1 AND seq IN ({})")


class NewMember(NamedTuple):
    name: str
    #: When the job would be due, or ready, without its sequence.
    due_ms: int
    #: If it dies, it keeps its place.
    halts: bool
    is_blocked: bool


def count_blocked(tx: QueueTransaction) -> int:
    return int(tx.db.execute(COUNT_BLOCKED, (tx.queue,)).fetchone()[0]) if tx.has_sequences else 0


def _add_blocked(tx: QueueTransaction, number: int) -> None:
    if number:
        tx.db.execute(_ADD_BLOCKED, (tx.queue, number))
        tx.db.execute(_NONE_BLOCKED, (tx.queue,))


def is_busy(tx: QueueTransaction, name: str) -> bool:
    return tx.has_sequences and tx.exists(_FIRST, name)


def memberships(db: sqlite3.Connection, queue: str, ids: Sequence[str]) -> dict[str, Membership]:
    """Row ids give the order, because the jobs of a sequence are inserted in it."""
    return {
        job_id: Membership(name, seq, bool(is_halted))
        for job_id in ids
        for name, seq, is_halted in db.execute(_MEMBERSHIP, (queue, job_id))
    }


def halts(tx: QueueTransaction, job_id: str, other_id: str) -> bool:
    """Return whether a dead job keeps its place in the sequence of another job."""
    found = memberships(tx.db, tx.queue, [job_id, other_id])
    return len(found) == 2 and found[job_id].is_halted and found[job_id].sequence == found[other_id].sequence


def holds_back(tx: QueueTransaction, seq: int) -> bool:
    """Return whether later jobs of its sequence wait for this one."""
    member = tx.db.execute(_MEMBER, (tx.queue, seq)).fetchone() if tx.has_sequences else None
    return member is not None and tx.exists(_LATER, *member[:2])


def join(tx: QueueTransaction, members: Mapping[str, NewMember]) -> None:
    """Give jobs that have just been stored the last places of their sequences. The mapping is by id."""
    enable_ordering(tx.db)
    tx.has_sequences = True
    tx.db.executemany(_JOIN, [(tx.queue, job_id, *member, tx.next_position()) for job_id, member in members.items()])
    _add_blocked(tx, sum(member.is_blocked for member in members.values()))


def leave(tx: QueueTransaction, seqs: Sequence[int], *, are_dead: bool = False) -> None:
    """Give up the places of jobs that have ended, and start the next job of each sequence.

    If they `are_dead`, those that halt their sequence keep their place.
    """
    names, unblocked = [], 0
    for seq in seqs:
        name, position, halts, blocked = tx.db.execute(_MEMBER, (tx.queue, seq)).fetchone() or (None,) * 4
        if position is not None:
            if blocked:
                unblocked += 1
            if are_dead and halts:
                tx.db.execute(_SAVE, (position, tx.now, tx.queue, seq))
            else:
                tx.db.execute(_SAVE, (None, None, tx.queue, seq))
                names.append(name)
    firsts = [tx.db.execute(_FIRST, (tx.queue, name)).fetchone() for name in dict.fromkeys(names)]
    starting = [(seq, due_ms) for seq, blocked, due_ms in filter(None, firsts) if blocked]
    tx.db.executemany(_UNBLOCK, [(tx.queue, seq) for seq, _ in starting])
    _add_blocked(tx, -unblocked - len(starting))
    delayed.unblock(tx, starting)


def rejoin(tx: QueueTransaction, seq: int) -> bool:
    """Give a requeued job the last place, unless it still has one. Block it and return False unless it is first."""
    if (member := tx.db.execute(_MEMBER, (tx.queue, seq)).fetchone()) is None:
        return True
    name, position, *_ = member
    if position is None:
        tx.db.execute(_CLEAR_DUE, (tx.queue, seq))
    tx.db.execute(_SAVE, (position or tx.next_position(), None, tx.queue, seq))
    if tx.db.execute(_FIRST, (tx.queue, name)).fetchone()[0] == seq:
        return True
    tx.db.execute(_BLOCK, (tx.now, tx.queue, seq))
    _add_blocked(tx, 1)
    delayed.add(tx, [(seq, delayed.BLOCKED)])
    return False


def forget(tx: QueueTransaction, seqs: Sequence[int]) -> None:
    _forget(tx, seqs)
