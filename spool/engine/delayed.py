"""The jobs that wait for a time. Jobs with the same due time keep the order in which they were delayed."""

from collections.abc import Sequence
from typing import Final

from batchq.spool.engine import ready, records
from batchq.spool.engine.database import QueueTransaction
from batchq.spool.engine.schema import DELAYED, sql

#: The `at` of a job that waits for its sequence, and so has no due time.
BLOCKED: Final = 2**53

#: Finds the earliest valid due time of the queue `?1`.
EARLIEST = sql(f"SELECT at FROM job WHERE state={DELAYED} AND queue=?1 AND at<{BLOCKED} ORDER BY at,place LIMIT 1")
_MOVE = sql(f"UPDATE job SET state={DELAYED},at=?,place=?,owner=NULL WHERE seq=?")
_DUE = sql(f"SELECT seq,id FROM job WHERE state={DELAYED} AND queue=? AND at<=? ORDER BY at,place LIMIT ?")
_ANY_JOURNAL = sql("SELECT 1 FROM journal WHERE queue=? LIMIT 1")
_suspended = records.ListStatement(
    "SELECT seq FROM job CROSS JOIN journal ON journal.queue=?1 AND journal.id=job.id "
    "WHERE seq IN ({}) AND waits>'' AND CAST(waits AS INTEGER)=attempts"
)


def earliest_ms(tx: QueueTransaction) -> int | None:
    row = tx.db.execute(EARLIEST, (tx.queue,)).fetchone()
    return None if row is None else int(row[0])


def due(tx: QueueTransaction, limit: int) -> list[tuple[int, str]]:
    """Return the row id and id of jobs that are due, earliest first."""
    return tx.db.execute(_DUE, (tx.queue, tx.now, limit)).fetchall()


def add_new(tx: QueueTransaction, jobs: Sequence[records.NewRecord]) -> None:
    _notify_if_earliest(tx, min(job[2] for job in jobs))
    records.insert(tx, DELAYED, jobs)
    tx.counters["n_delayed"] += len(jobs)


def add(tx: QueueTransaction, jobs: Sequence[tuple[int, int]]) -> None:
    """Delay stored jobs, given the row id and due time of each."""
    reschedule(tx, jobs)
    tx.counters["n_delayed"] += len(jobs)


def reschedule(tx: QueueTransaction, jobs: Sequence[tuple[int, int]]) -> None:
    """Like `add`, for jobs that are already delayed."""
    if jobs:
        _notify_if_earliest(tx, min(due_ms for _, due_ms in jobs))
        tx.db.executemany(_MOVE, [(due_ms, tx.next_position(), seq) for seq, due_ms in jobs])


def _count_promoted(tx: QueueTransaction, number: int) -> None:
    tx.counters["n_delayed"] -= number
    tx.counters["promoted"] += number


def promote_woken(tx: QueueTransaction, seqs: Sequence[int], *, may_pass: bool) -> None:
    """Make the jobs that a limiter has woken ready. See `ready.push_woken`."""
    _count_promoted(tx, len(seqs))
    ready.push_woken(tx, seqs, may_pass=may_pass)


def promote(tx: QueueTransaction, seqs: Sequence[int]) -> None:
    """Make delayed jobs ready. Those that were suspended go to the front."""
    _count_promoted(tx, len(seqs))
    if seqs and tx.exists(_ANY_JOURNAL):
        suspended = {seq for (seq,) in _suspended(tx, seqs)}
        ready.push_resumed(tx, [seq for seq in seqs if seq in suspended])
        ready.push(tx, [seq for seq in seqs if seq not in suspended])
    else:
        ready.push(tx, seqs)


def unblock(tx: QueueTransaction, jobs: Sequence[tuple[int, int]]) -> None:
    """Give blocked jobs their own due times, and promote those that are due."""
    reschedule(tx, [(seq, due_ms) for seq, due_ms in jobs if due_ms > tx.now])
    due_now = [(seq, due_ms) for seq, due_ms in jobs if due_ms <= tx.now]
    records.set_ready_times(tx, due_now)
    promote(tx, [seq for seq, _ in due_now])


def _notify_if_earliest(tx: QueueTransaction, due_ms: int) -> None:
    earliest = earliest_ms(tx) if tx.counters["n_delayed"] else None
    tx.notify_master |= due_ms < (BLOCKED if earliest is None else earliest)
