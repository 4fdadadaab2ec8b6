"""Detects damaged job records and moves them to dead, so that one record cannot stop its queue.

Rows are not parsed here: the worker buries one it cannot read.
"""

from collections.abc import Iterable
from typing import Any

from batchq.core.util.json import orjson
from batchq.job import ERRORS_KEPT, pack_error
from batchq.spool.engine import finish, records
from batchq.spool.engine.database import QueueTransaction
from batchq.spool.engine.records import HISTORY, MAX_NUMBER, NUMBERS, VALID, JobColumns, JobRecord
from batchq.spool.engine.schema import (
    ACTIVE,
    COMPLETED,
    COUNTS,
    DEAD,
    DELAYED,
    PENDING,
    STATE,
    STATE_OF,
    full_scan,
    sql,
)

_CHECK = sql(f"SELECT {VALID},{HISTORY} FROM job WHERE seq=?")
_RECORD = sql(f"SELECT id,state,batch,{HISTORY},{','.join(NUMBERS)} FROM job WHERE seq=?")
_RESET = sql(f"UPDATE job SET id=?,{'=?,'.join(NUMBERS)}=? WHERE seq=?")
_NOTE = sql("INSERT OR REPLACE INTO note(seq,reason,errors) VALUES(?,'unreadable',?)")
_NEVER_DUE = sql(f"SELECT seq FROM job WHERE state={DELAYED} AND queue=? AND at>={MAX_NUMBER} LIMIT 1000")
_STATELESS = full_scan(
    f"SELECT seq FROM job WHERE queue=? AND state NOT IN ({PENDING},{DELAYED},{ACTIVE},{DEAD},{COMPLETED})"
)
_RECOUNT = full_scan("SELECT state,count(*) FROM job WHERE queue=? GROUP BY state")


def parse_json(raw: bytes | None) -> Any:
    """Return the JSON value, or None if it is missing or malformed."""
    try:
        return orjson.loads(raw) if raw else None
    except orjson.JSONDecodeError:
        return None


def _is_valid_history(history: bytes) -> bool:
    return all(isinstance(parse_json(line), dict) for line in history.split(b"\n") if line)


def _is_damaged(tx: QueueTransaction, seq: int) -> bool:
    [[has_valid_types, history]] = tx.db.execute(_CHECK, (seq,))
    return not (has_valid_types and _is_valid_history(history or b""))


def read_history(history: bytes | None) -> list[dict[str, Any]]:
    """Return the error entries. A malformed line becomes an entry that quotes it."""
    entries = []
    for line in filter(None, (history or b"").split(b"\n")):
        entry = parse_json(line)
        if not isinstance(entry, dict):
            entry = {"kind": "StoreCorrupt", "error": f"Unreadable entry: {line!r:.1000}", "attempt": 0, "at_ms": 0}
        entries.append(entry)
    return entries


def bury(tx: QueueTransaction, seqs: Iterable[int]) -> None:
    """Move damaged jobs to dead. Invalid values are quoted in the error and reset, so the jobs can be requeued."""
    jobs = []
    for seq in seqs:
        [[job_id, state, batch, history, *numbers]] = tx.db.execute(_RECORD, (seq,))
        values = dict(zip(NUMBERS, numbers, strict=True))
        invalid = {name: n for name, n in values.items() if not isinstance(n, int) or n >= MAX_NUMBER}
        values |= dict.fromkeys(invalid, 0)
        if not isinstance(job_id, str):
            invalid["id"], job_id = job_id, f"damaged-{tx.now}-{seq}"
        if history and not _is_valid_history(history):
            invalid["errors"] = history
        if state in STATE_OF:
            tx.counters[COUNTS[STATE_OF[state]]] -= 1
        else:
            invalid["state"] = state
        found = ", ".join(f"{name}={value!r:.200}" for name, value in invalid.items())
        error = pack_error("StoreCorrupt", f"The stored job has invalid values: {found}", attempt=0, at_ms=tx.now)
        errors = [error, *map(orjson.dumps, read_history(history))]
        values["attempts"] = max(values["attempts"], values["forgiven"])
        tx.db.execute(_RESET, (job_id, *values.values(), seq))
        tx.db.execute(_NOTE, (seq, b"\n".join(errors[:ERRORS_KEPT])))
        jobs.append(JobColumns(job_id, seq, values["attempts"], values["given"], noted=1, batch=batch))
    finish.dead(tx, jobs)


def bury_damaged(tx: QueueTransaction, seqs: Iterable[int]) -> bool:
    """Bury those of the jobs that are damaged, and return whether there were any."""
    damaged = [seq for seq in seqs if _is_damaged(tx, seq)]
    bury(tx, damaged)
    return bool(damaged)


def held_jobs(tx: QueueTransaction, worker: str) -> list[JobRecord]:
    """Return a worker's jobs in claim order, after burying the damaged ones."""
    jobs, damaged = records.held(tx, worker)
    bury(tx, damaged)
    return jobs


def bury_never_due(tx: QueueTransaction) -> None:
    """Bury delayed jobs whose due time is not a number."""
    bury(tx, [seq for (seq,) in tx.db.execute(_NEVER_DUE, (tx.queue,))])


def bury_stateless(tx: QueueTransaction) -> None:
    """Bury jobs with an invalid state and recount the queue. This reads the whole queue."""
    bury(tx, [seq for (seq,) in tx.db.execute(_STATELESS, (tx.queue,))])
    counts = dict(tx.db.execute(_RECOUNT, (tx.queue,)))
    for state, column in COUNTS.items():
        tx.counters[column] = counts.get(STATE[state], 0)
