"""The index of unique keys, and the order of debounced calls. docs/unique.md describes the behavior.

A 0.1.0 worker ends jobs without updating the index, so an entry is checked against its job before it is used.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from batchq.core.formats.record import PolicyRow
from batchq.core.formats.states import State
from batchq.spool.engine import checkpoints, delayed, permits, records, steps
from batchq.spool.engine.database import QueueTransaction
from batchq.spool.engine.records import JobRecord
from batchq.spool.engine.schema import sql

_last_takers = records.ListStatement("SELECT key,id FROM unique_key WHERE queue=?1 AND key IN ({})")
_TAKE = sql("INSERT OR REPLACE INTO unique_key(queue,key,id) VALUES(?,?,?)")
_RELEASE = sql("DELETE FROM unique_key INDEXED BY unique_key_id WHERE queue=? AND id=?")
_ADD_KEYLESS = sql("INSERT OR IGNORE INTO keyless(queue,id) VALUES(?,?)")
_IS_KEYLESS = sql("SELECT 1 FROM keyless WHERE queue=? AND id=?")
_REMOVE_KEYLESS = sql("DELETE FROM keyless WHERE queue=? AND id=?")
_LAST_STARTED = sql("SELECT CAST(called AS INTEGER) FROM debounced WHERE queue=? AND key=?")
_START = sql("INSERT OR REPLACE INTO debounced(queue,key,called) VALUES(?,?,?)")
_FORGET = sql(
    "DELETE FROM debounced WHERE queue=?1 AND key IN "
    "(SELECT key FROM debounced WHERE queue=?1 AND called<=?2 ORDER BY called LIMIT ?3)"
)


@dataclass(slots=True)
class Taker:
    """The unfinished job that last took a key. If it is known not to run again, both flags are false."""

    id: str
    called_ms: int | None
    #: A call that is not debounced is its duplicate.
    holds_key: bool = False
    #: It has not started, so a debounced call can give it new arguments.
    is_replaceable: bool = False


def takers(tx: QueueTransaction, keys: Iterable[str]) -> dict[str, Taker]:
    return {key: taker for key, job_id in _last_takers(tx, list(keys)) if (taker := _describe(tx, job_id, key))}


def _describe(tx: QueueTransaction, job_id: str, key: str) -> Taker | None:
    if (found := records.find(tx, job_id)) is None:
        return None
    state, job = found
    if state in (State.DEAD, State.COMPLETED) or (policy := job.policy()) is None or policy.key != key:
        return None
    taker = Taker(job_id, policy.fields.get("called"))
    is_waiting = _waits_for_limiter(tx, job)
    if job.cancel or _misses_deadline(tx, job, state, policy, is_waiting=is_waiting):
        return taker
    taker.holds_key = not (job.attempts and "start" in policy.fields)
    taker.is_replaceable = not job.attempts or (
        is_waiting and job.forgiven == job.attempts and not checkpoints.exists(tx, job_id)
    )
    return taker


def _waits_for_limiter(tx: QueueTransaction, job: JobRecord) -> bool:
    permit = permits.read(tx, job.id) if job.attempts else None
    return permit is not None and permit.state != permits.ADMITTED and permit.token == job.attempts


def _misses_deadline(
    tx: QueueTransaction, job: JobRecord, state: State, policy: PolicyRow, *, is_waiting: bool
) -> bool:
    """Return whether a job is known not to start before its deadline."""
    if is_waiting:
        return policy.is_overdue(tx.now)
    has_due_time = state is State.DELAYED and isinstance(job.at, int) and job.at != delayed.BLOCKED
    if not has_due_time:
        # Redis cannot tell a job that is pending again from a running one, whose deadline no longer applies.
        return not job.attempts and policy.is_overdue(tx.now)
    # A signal can resume a suspended job before its due time.
    is_suspended = job.attempts and policy.expires and steps.waits_for(tx, job) is not None
    return policy.is_overdue(tx.now if is_suspended else max(job.at, tx.now))


def take(tx: QueueTransaction, ids_by_key: Mapping[str, str]) -> None:
    tx.db.executemany(_TAKE, [(tx.queue, key, job_id) for key, job_id in ids_by_key.items()])


def release(tx: QueueTransaction, ids: Sequence[str]) -> None:
    tx.execute_each(_RELEASE, ids)


def give_up(tx: QueueTransaction, job: JobRecord) -> None:
    """Free the key of a job that lives on. A claimed debounced job holds none, but its entry orders the calls."""
    if (policy := job.policy()) is not None and "start" not in policy.fields:
        release(tx, [job.id])


def add_keyless(tx: QueueTransaction, job_id: str) -> None:
    """Record that a debounced job never took its key, so that no other call supersedes it."""
    tx.db.execute(_ADD_KEYLESS, (tx.queue, job_id))


def remove_keyless(tx: QueueTransaction, ids: Sequence[str]) -> None:
    tx.execute_each(_REMOVE_KEYLESS, ids)


class DebouncedCall(NamedTuple):
    key: str
    called_ms: int
    #: The job that last took the key, or None if that job has ended.
    taker_id: str | None


def debounced_call(tx: QueueTransaction, job: JobRecord) -> DebouncedCall | None:
    """Return None unless the job is debounced and once took its key."""
    policy = job.policy()
    if policy is None or "debounce" not in policy.fields:
        return None
    if not policy.key or tx.exists(_IS_KEYLESS, job.id):
        return None
    return DebouncedCall(
        policy.key, policy.fields.get("called", 0), dict(_last_takers(tx, [policy.key])).get(policy.key)
    )


def is_replaced(tx: QueueTransaction, job: JobRecord) -> bool:
    """Return whether a newer call has taken a debounced job's key. The job must then not wait for another attempt."""
    call = debounced_call(tx, job)
    return call is not None and call.taker_id != job.id


def is_superseded(tx: QueueTransaction, job_id: str, call: DebouncedCall) -> bool:
    """Return whether a newer call has started or ended.

    A newer call that still waits does not stop the job, or a key that is called constantly would never run.
    """
    started_ms = last_started(tx, call.key)
    if call.taker_id == job_id:
        # An older call can take a key that a cancelled job has freed. A time in the future says nothing about order.
        return started_ms is not None and call.called_ms < started_ms <= tx.now
    return call.taker_id is None or (started_ms is not None and started_ms >= call.called_ms)


def last_started(tx: QueueTransaction, key: str) -> int | None:
    """Return when the newest debounced call of this key that has started was made."""
    row = tx.db.execute(_LAST_STARTED, (tx.queue, key)).fetchone()
    return None if row is None else int(row[0])


def record_start(tx: QueueTransaction, call: DebouncedCall) -> None:
    tx.db.execute(_START, (tx.queue, call.key, call.called_ms))


def forget_starts(tx: QueueTransaction, cutoff_ms: int, limit: int) -> None:
    tx.db.execute(_FORGET, (tx.queue, cutoff_ms, limit))
