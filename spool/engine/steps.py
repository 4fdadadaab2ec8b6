"""The journals of jobs with durable steps. `batchq.core.formats.steps` describes the entries.

A journal counts only if its job is marked as durable. An older release deletes a job without its journal.
"""

from collections.abc import Sequence

from batchq.core.formats.record import (
    as_compensating,
    as_durable,
    compensates,
    summarize,
    with_due_time,
    without_deadline,
)
from batchq.core.formats.states import ResultCode, State
from batchq.core.formats.steps import (
    CANCEL,
    KEPT_SIGNAL_KEYS,
    MAX_SIGNALS,
    MAX_SIGNALS_BYTES,
    Appended,
    Continuation,
    JournalCopy,
    JournalPart,
    NewSignal,
    NewSteps,
    Suspension,
    pack_waits,
    parse_waits,
    stamp_entry,
)
from batchq.spool.engine import checkpoints, deadlines, delayed, records
from batchq.spool.engine.database import Database, QueueTransaction
from batchq.spool.engine.records import JobRecord
from batchq.spool.engine.schema import ACTIVE, sql

#: What a job waits for, as a column of a query on the `job` table.
WAITS = "(SELECT CAST(waits AS TEXT) FROM journal WHERE journal.queue=job.queue AND journal.id=job.id)"

_IS_HELD = sql(f"SELECT 1 FROM job WHERE queue=? AND id=? AND state={ACTIVE} AND owner=? AND attempts=?")
_STATE = sql("SELECT CAST(signals AS TEXT),CAST(waits AS TEXT) FROM journal WHERE queue=? AND id=?")
_CREATE = sql("INSERT OR REPLACE INTO journal(queue,id,signals,waits) VALUES(?,?,?,?)")
_SET_SIGNALS = sql("UPDATE journal SET signals=?3 WHERE queue=?1 AND id=?2")
_SET_WAITS = sql("UPDATE journal SET waits=?3 WHERE queue=?1 AND id=?2")
_DELETE = sql("DELETE FROM journal WHERE queue=? AND id=?")
_LENGTH = sql("SELECT coalesce(max(position),0) FROM journal_entry WHERE queue=? AND id=?")
_ENTRIES = sql(
    "SELECT position,CAST(entry AS BLOB) FROM journal_entry WHERE queue=? AND id=? AND position>? ORDER BY position"
)
_ADD_ENTRY = sql("INSERT INTO journal_entry(queue,id,position,entry) VALUES(?,?,?,?)")
_IS_REMEMBERED = sql("SELECT 1 FROM gone WHERE queue=? AND id=?")
_WITHDRAW_CANCELLATION = sql("UPDATE job SET cancel=0 WHERE seq=?")
_DELETE_ENTRIES = sql("DELETE FROM journal_entry WHERE queue=? AND id=?")


def save(tx: QueueTransaction, job_id: str, new: NewSteps) -> Appended:
    if not tx.exists(_IS_HELD, job_id, new.worker, new.token):
        return Appended(ResultCode.STALE)
    if new.is_first and (found := records.find(tx, job_id)):
        job = found[1]
        _mark(tx, job)
        if new.compensates and not compensates(row := records.read_row(tx, job)):
            records.replace_row(tx, job, as_compensating(row))
        # The job has made progress, so this becomes its first attempt.
        job.forgiven, job.crashes, job.lost = new.token - 1, 0, 0
        records.save_attempts(tx, [job])
        if new.compensates and job.cancel:
            # It was cancelled before it had saved a step, and now has one to compensate.
            tx.db.execute(_WITHDRAW_CANCELLATION, (job.seq,))
            new = new._replace(entries=[*new.entries, CANCEL])
    return Appended(ResultCode.OK, append(tx, job_id, new.entries), tx.now)


def signal(tx: QueueTransaction, job_id: str, new: NewSignal) -> Appended:
    if (found := records.find(tx, job_id)) is None:
        if tx.exists(_IS_REMEMBERED, f"{job_id}\n{new.key}"):
            return Appended(ResultCode.KNOWN)
        return Appended(ResultCode.FINISHED if tx.exists(_IS_REMEMBERED, job_id) else ResultCode.UNKNOWN)
    state, job = found
    if not new.key:
        _mark(tx, job)
        return _deliver(tx, state, job, new)
    size, keys = _signals(tx, job_id) if is_durable(tx, job) else (0, [])
    if new.key in keys:
        return Appended(ResultCode.KNOWN)
    if state in (State.DEAD, State.COMPLETED):
        return Appended(ResultCode.FINISHED)
    if len(keys) >= MAX_SIGNALS or size + len(new.entry) > MAX_SIGNALS_BYTES:
        return Appended(ResultCode.REFUSED)
    _mark(tx, job)
    tx.db.execute(_SET_SIGNALS, (tx.queue, job_id, " ".join((str(size + len(new.entry)), *keys, new.key))))
    return _deliver(tx, state, job, new)


def _deliver(tx: QueueTransaction, state: State, job: JobRecord, new: NewSignal) -> Appended:
    """Append a signal to the journal, and resume the job if it waits for that signal.

    A signal without a name resumes the job, whatever it waits for.
    """
    names = waits_for(tx, job) if state is State.DELAYED and job.at != delayed.BLOCKED else None
    if names is not None and new.name in ("", *names):
        resume_now(tx, job)
        delayed.promote(tx, [job.seq])
    return Appended(ResultCode.OK, append(tx, job.id, [new.entry]), tx.now)


def request_compensation(tx: QueueTransaction, state: State, job: JobRecord) -> bool:
    """Tell an unfinished job that it is cancelled, if it compensates. Return whether it does."""
    if not _length(tx, job.id) or not compensates(records.read_row(tx, job)):
        return False
    _deliver(tx, state, job, NewSignal("", "", CANCEL))
    return True


def continue_as_new(tx: QueueTransaction, job: JobRecord, continuation: Continuation) -> None:
    later = (entry for _, entry in tx.db.execute(_ENTRIES, (tx.queue, job.id, continuation.length)))
    entries = (*continuation.entries, *(one for one in later if one.partition(b" ")[2].startswith(b'{"kind":"signal"')))
    keys = _signals(tx, job.id)[1][-KEPT_SIGNAL_KEYS:]
    restore(tx, job.id, JournalCopy(entries, " ".join((str(sum(map(len, entries))), *keys)), ""))
    checkpoints.delete(tx, [job.id])
    records.replace_row(tx, job, continuation.row)


def _length(tx: QueueTransaction, job_id: str) -> int:
    [[length]] = tx.db.execute(_LENGTH, (tx.queue, job_id))
    return int(length)


def append(tx: QueueTransaction, job_id: str, entries: Sequence[bytes]) -> int:
    """Return the new length."""
    length = _length(tx, job_id)
    rows = [(tx.queue, job_id, n, stamp_entry(entry, tx.now)) for n, entry in enumerate(entries, length + 1)]
    tx.db.executemany(_ADD_ENTRY, rows)
    return length + len(entries)


def is_durable(tx: QueueTransaction, job: JobRecord) -> bool:
    return as_durable(records.read_row(tx, job)) is None


def _mark(tx: QueueTransaction, job: JobRecord) -> None:
    """Mark a job as durable, which keeps older workers from running it."""
    if (marked := as_durable(records.read_row(tx, job))) is not None:
        records.replace_row(tx, job, marked)
        clear(tx, job.id)


def clear(tx: QueueTransaction, job_id: str) -> None:
    """Give a job an empty journal."""
    restore(tx, job_id, JournalCopy((), "", ""))


def _state(tx: QueueTransaction, job_id: str) -> tuple[str, str]:
    return tx.db.execute(_STATE, (tx.queue, job_id)).fetchone() or ("", "")


def _signals(tx: QueueTransaction, job_id: str) -> tuple[int, list[str]]:
    """Return the total size of a job's signals, and their keys."""
    size, *keys = _state(tx, job_id)[0].split(" ")
    return int(size) if size.isdecimal() else 0, keys


def suspend(tx: QueueTransaction, job: JobRecord, suspension: Suspension) -> int:
    """Record a suspension, and return the job's due time.

    Its wait for a worker, its grace for an unknown handler and a breaker's time to give up then count from that time.
    """
    tx.db.execute(_SET_WAITS, (tx.queue, job.id, pack_waits(job.attempts, suspension.signals)))
    has_new_signal = suspension.signals and suspension.last_signal != "".join(_signals(tx, job.id)[1][-1:])
    has_new_signal = has_new_signal or 0 < suspension.length < _length(tx, job.id)
    due_ms, row = tx.now if has_new_signal else max(tx.now, suspension.until_ms), records.read_row(tx, job)
    if not suspension.keeps_deadline:
        row = without_deadline(row)
    records.replace_row(tx, job, with_due_time(row, due_ms))
    if without_deadline(row) == row:
        deadlines.remove(tx, [job.id])
    return due_ms


def resume_now(tx: QueueTransaction, job: JobRecord) -> None:
    """Move the due time that a suspension has left in the job's row to the present."""
    if summarize(row := records.read_row(tx, job)).ready_ms > tx.now:
        records.replace_row(tx, job, with_due_time(row, tx.now))


def waits_for(tx: QueueTransaction, job: JobRecord) -> tuple[str, ...] | None:
    """Return the signals that a delayed job waits for, or None if it is not suspended."""
    return parse_waits(_state(tx, job.id)[1], job.attempts)


def read(database: Database, queue: str, job_id: str, skip: int) -> JournalPart:
    """Return a journal's entries after the first `skip`. An entry that is missing reads as empty."""
    now_ms = database.clock.now_us() // 1000
    found: dict[int, bytes] = dict(database.query(_ENTRIES, (queue, job_id, skip)))
    return JournalPart(now_ms, [found.get(n, b"") for n in range(skip + 1, skip + len(found) + 1)])


def copy(database: Database, queue: str, job_id: str) -> JournalCopy | None:
    """Return a job's journal for another store."""
    states = database.query(_STATE, (queue, job_id))
    return JournalCopy(tuple(read(database, queue, job_id, 0).entries), *states[0]) if states else None


def restore(tx: QueueTransaction, job_id: str, journal: JournalCopy) -> None:
    tx.db.execute(_DELETE_ENTRIES, (tx.queue, job_id))
    tx.db.execute(_CREATE, (tx.queue, job_id, journal.signals, journal.waits))
    tx.db.executemany(_ADD_ENTRY, [(tx.queue, job_id, n, entry) for n, entry in enumerate(journal.entries, 1)])


def delete(tx: QueueTransaction, ids: Sequence[str]) -> list[str]:
    """Return the keys of the jobs' signals, to be remembered like ids so that the signals are safe to send again."""
    keys = [f"{job_id}\n{key}" for job_id in ids for key in _signals(tx, job_id)[1]]
    tx.execute_each(_DELETE, ids)
    tx.execute_each(_DELETE_ENTRIES, ids)
    return keys
