"""Detect and repair inconsistent rows and counters in a readable database.

Crashes cannot cause these, because transactions are atomic. Faulty hardware, manual edits, salvage and bugs can.
"""

import sqlite3
from collections.abc import Iterator
from typing import Final, NamedTuple

from batchq.core.util.json import orjson
from batchq.spool.engine.delayed import BLOCKED
from batchq.spool.engine.groups import PLACE_BOUNDARY, PLACE_OFFSET
from batchq.spool.engine.ready import RESUMED_BOUNDARY
from batchq.spool.engine.schema import ACTIVE, COUNTS, DEAD, DELAYED, PENDING, STATE, enable_ordering, full_scan

_STATES = ",".join(map(str, sorted(STATE.values())))
_UNLEASED = (
    f"state={ACTIVE} AND owner IS NOT NULL "
    "AND NOT EXISTS(SELECT 1 FROM lease WHERE lease.queue=job.queue AND worker=owner)"
)
_NOTELESS = "noted=1 AND NOT EXISTS(SELECT 1 FROM note WHERE note.seq=job.seq)"
_JOBLESS = "NOT EXISTS(SELECT 1 FROM job WHERE job.seq=note.seq AND noted=1)"
_RECOUNT = {
    column: f"(SELECT count(*) FROM job WHERE job.queue=tally.queue AND state={STATE[state]})"
    for state, column in COUNTS.items()
}
_PLACE = f"CASE WHEN place>{PLACE_BOUNDARY} THEN place-{PLACE_OFFSET} ELSE place END"
_LAST = "max({})".format(
    ",".join(
        f"coalesce((SELECT max({column}) FROM {table} WHERE {table}.queue=tally.queue),0)"
        for table, column in (("job", _PLACE), ("group_turn", "position"), ("sequence_member", "position"))
    )
)
_FIRST = f"coalesce((SELECT min({_PLACE}) FROM job WHERE job.queue=tally.queue AND {_PLACE}>{RESUMED_BOUNDARY}),0)"
#: Like `size_in_batch`: a pack counts as its rows, whose number ends its id.
_ID_SUFFIX = "substr(id,length(batch)+1)"
_SIZE_IN_BATCH = (
    "CASE WHEN batch GLOB 'import-*' AND id GLOB batch||'.pack[0-9]*-[0-9]*rows' "
    f"THEN CAST(substr({_ID_SUFFIX},instr({_ID_SUFFIX},'-')+1) AS INTEGER) ELSE 1 END"
)
_NO_JOB = "FROM {0} WHERE NOT EXISTS(SELECT 1 FROM job WHERE job.seq={0}.seq AND job.queue={0}.queue)"
_NO_TURN = (
    "FROM group_member m WHERE place IS NOT NULL "
    "AND NOT EXISTS(SELECT 1 FROM group_turn t WHERE t.queue=m.queue AND t.rank=m.rank AND t.name=m.name)"
)
_ENDED_IN_PLACE = f"position IS NOT NULL AND halted IS NULL AND seq IN (SELECT seq FROM job WHERE state>{ACTIVE})"
_MEMBER = "FROM sequence_member m WHERE m.queue=job.queue AND m.seq=job.seq"
_BLOCKED_BY_NOTHING = (
    f"state={DELAYED} AND at={BLOCKED} AND NOT EXISTS(SELECT 1 {_MEMBER} AND blocked AND EXISTS"
    "(SELECT 1 FROM sequence_member e WHERE e.queue=m.queue AND e.name=m.name AND e.position<m.position))"
)
_BLOCKED_COUNTS = "SELECT queue,count(*) FROM sequence_member WHERE blocked GROUP BY queue"
_STORED_COUNTS = "SELECT queue,jobs FROM blocked WHERE jobs<>0"
_IS_ORDERED = full_scan("SELECT 1 FROM group_member UNION ALL SELECT 1 FROM sequence_member LIMIT 1")
#: The number of jobs that the totals do not account for, which should be 0.
_MISSING = "(enqueued+requeued-n_pending-n_delayed-n_active-completed-dead-cancelled-purged-dropped)"


class Fault(NamedTuple):
    """One kind of inconsistency: its description, a query that counts it, and the statements that repair it."""

    #: {n} is replaced by the count.
    text: str
    counting: str
    #: The statements may use :now. Empty if the fault needs manual repair.
    mend: tuple[str, ...]


#: In the order of repair. Counters come last.
FAULTS: Final = (
    Fault(
        "{n} jobs in an invalid state (repair: mark as dead)",
        full_scan(f"SELECT count(*) FROM job WHERE state NOT IN ({_STATES})"),
        (full_scan(f"UPDATE job SET state={DEAD},at=:now,owner=NULL WHERE state NOT IN ({_STATES})"),),
    ),
    Fault(
        "{n} active jobs that no worker holds (repair: return to the queue without counting an attempt)",
        full_scan(f"SELECT count(*) FROM job WHERE state={ACTIVE} AND owner IS NULL"),
        (full_scan(f"UPDATE job SET state={PENDING},forgiven=forgiven+1 WHERE state={ACTIVE} AND owner IS NULL"),),
    ),
    Fault(
        "{n} jobs that have an owner and are not active",
        full_scan(f"SELECT count(*) FROM job WHERE state<>{ACTIVE} AND owner IS NOT NULL"),
        (full_scan(f"UPDATE job SET owner=NULL WHERE state<>{ACTIVE} AND owner IS NOT NULL"),),
    ),
    Fault(
        "{n} active jobs of workers without a lease (repair: let the next master recover them)",
        full_scan(f"SELECT count(*) FROM job WHERE {_UNLEASED}"),
        (
            full_scan(
                "INSERT OR IGNORE INTO lease(queue,worker,until,lease_ms) "
                f"SELECT DISTINCT queue,owner,0,0 FROM job WHERE {_UNLEASED}"
            ),
        ),
    ),
    Fault(
        "{n} error histories that belong to no job",
        full_scan(f"SELECT count(*) FROM note WHERE {_JOBLESS}"),
        (full_scan(f"DELETE FROM note WHERE {_JOBLESS}"),),
    ),
    Fault(
        "{n} jobs whose error history is missing",
        full_scan(f"SELECT count(*) FROM job WHERE {_NOTELESS}"),
        (full_scan(f"UPDATE job SET noted=0 WHERE {_NOTELESS}"),),
    ),
    Fault(
        "{n} members of groups and sequences that belong to no job",
        full_scan(
            f"SELECT (SELECT count(*) {_NO_JOB.format('group_member')})+"
            f"(SELECT count(*) {_NO_JOB.format('sequence_member')})"
        ),
        tuple(full_scan(f"DELETE {_NO_JOB.format(table)}") for table in ("group_member", "sequence_member")),
    ),
    Fault(
        "{n} ready jobs whose group has no turn",
        full_scan(f"SELECT count(*) {_NO_TURN}"),
        (full_scan(f"INSERT OR IGNORE INTO group_turn SELECT queue,rank,name,place,0 {_NO_TURN}"),),
    ),
    Fault(
        "{n} ended jobs that keep their place in a sequence without halting it",
        full_scan(f"SELECT count(*) FROM sequence_member WHERE {_ENDED_IN_PLACE}"),
        (full_scan(f"UPDATE sequence_member SET position=NULL,blocked=0 WHERE {_ENDED_IN_PLACE}"),),
    ),
    Fault(
        "{n} jobs that wait for their sequence with no job before them (repair: let them run)",
        full_scan(f"SELECT count(*) FROM job WHERE {_BLOCKED_BY_NOTHING}"),
        (
            full_scan(f"UPDATE job SET at=coalesce((SELECT due {_MEMBER}),:now) WHERE {_BLOCKED_BY_NOTHING}"),
            full_scan(
                "UPDATE sequence_member SET blocked=0 "
                f"WHERE blocked AND seq IN (SELECT seq FROM job WHERE at<>{BLOCKED})"
            ),
        ),
    ),
    Fault(
        "{n} incorrect counts of jobs that wait for their sequence",
        full_scan(
            f"SELECT (SELECT count(*) FROM ({_BLOCKED_COUNTS} EXCEPT {_STORED_COUNTS}))+"
            f"(SELECT count(*) FROM ({_STORED_COUNTS} EXCEPT {_BLOCKED_COUNTS}))"
        ),
        (full_scan("DELETE FROM blocked"), full_scan(f"INSERT INTO blocked {_BLOCKED_COUNTS}")),
    ),
    Fault(
        "{n} queues that have jobs but no counters",
        full_scan("SELECT count(DISTINCT queue) FROM job WHERE queue NOT IN (SELECT queue FROM tally)"),
        (full_scan("INSERT OR IGNORE INTO tally(queue) SELECT DISTINCT queue FROM job"),),
    ),
    Fault(
        "{n} queues with job positions beyond their sequence counter",
        full_scan(f"SELECT count(*) FROM tally WHERE tail<{_LAST} OR head>{_FIRST}"),
        (full_scan(f"UPDATE tally SET tail=max(tail,{_LAST}),head=min(head,{_FIRST})"),),
    ),
    Fault(
        "{n} queues with incorrect job counts",
        full_scan("SELECT count(*) FROM tally WHERE " + " OR ".join(f"{name}<>{n}" for name, n in _RECOUNT.items())),
        (full_scan("UPDATE tally SET " + ",".join(f"{name}={n}" for name, n in _RECOUNT.items())),),
    ),
    Fault(
        "{n} queues whose totals do not add up (repair: count missing jobs as dropped and extra jobs as enqueued)",
        full_scan(f"SELECT count(*) FROM tally WHERE {_MISSING}<>0"),
        (full_scan(f"UPDATE tally SET dropped=dropped+max(0,{_MISSING}),enqueued=enqueued+max(0,-{_MISSING})"),),
    ),
    Fault(
        "{n} batches whose pending count does not match their jobs (`batchq batches` shows them; close them manually)",
        full_scan(
            f"SELECT count(*) FROM batch LEFT JOIN (SELECT queue AS q,batch AS b,sum({_SIZE_IN_BATCH}) AS n FROM job "
            f"WHERE batch IS NOT NULL AND state<{DEAD} GROUP BY queue,batch) ON q=queue AND b=id "
            "WHERE total-completed-dead-cancelled<>coalesce(n,0)"
        ),
        (),
    ),
)

#: The SQLite value types that the engine accepts for each declared column type.
_KINDS = {"INTEGER": "'integer'", "TEXT": "'text'", "BLOB": "'blob','text'"}
_TABLES = full_scan("SELECT name FROM sqlite_master WHERE type='table' AND name NOT LIKE 'sqlite%' ORDER BY name")
#: Columns that the engine parses as JSON on every read, by table.
_TEXTS = {
    "gate": full_scan("SELECT state FROM gate"),
    "guest": full_scan("SELECT pass FROM guest"),
    "batch": full_scan("SELECT name FROM batch"),
}

_ROWS = full_scan("SELECT seq,queue,id,row FROM job WHERE seq>? ORDER BY seq LIMIT 1000")
_INTEGRITY = {"integrity": "PRAGMA integrity_check(20)", "quick": "PRAGMA quick_check(20)"}
#: Integrity errors that affect only an index, and leave its table intact.
_INDEX_ERRORS = ("missing from index", "entries in index", "non-unique entry in index", "out of order")


def count(db: sqlite3.Connection) -> Iterator[tuple[Fault, int]]:
    """Yield each fault that is present, with its count."""
    for fault in FAULTS:
        [[n]] = db.execute(fault.counting)
        if n:
            yield fault, n


def mend(db: sqlite3.Connection, now_ms: int) -> None:
    """Repair every fault that can be repaired. Must be called in a write transaction."""
    for fault in FAULTS:
        for statement in fault.mend:
            db.execute(statement, {"now": now_ms} if ":now" in statement else ())
    if db.execute(_IS_ORDERED).fetchone():
        enable_ordering(db)


class BadRow(NamedTuple):
    """A job whose serialized form is invalid."""

    seq: int
    queue: str
    id: str
    row: bytes


def bad_rows(db: sqlite3.Connection) -> list[BadRow]:
    """Return the jobs that are not JSON objects with a handler name. Reads all jobs, a page at a time."""
    found: list[BadRow] = []
    last = -(2**63)
    while rows := db.execute(_ROWS, (last,)).fetchall():
        for seq, queue, id, row in rows:
            if not _is_job(row):
                found.append(BadRow(seq, queue, id, row if isinstance(row, bytes) else str(row).encode()))
        last = rows[-1][0]
    return found


def _is_job(row: object) -> bool:
    try:
        value = orjson.loads(row) if isinstance(row, bytes | str) else None
    except orjson.JSONDecodeError:
        return False
    return isinstance(value, dict) and isinstance(value.get("job"), str) and isinstance(value.get("t"), int)


def odd(db: sqlite3.Connection) -> Iterator[tuple[str, int]]:
    """Yield each table that has values of the wrong type or invalid JSON, with the number of such rows.

    SQLite itself does not enforce column types.
    """
    for (table,) in db.execute(_TABLES).fetchall():
        if not table.isidentifier():
            # Not a batchq table.
            continue
        wrong = []
        for _, name, kind, needed, _, key in db.execute(f"PRAGMA table_info({table})"):
            if kind in _KINDS:
                nothing = "" if needed or key else ",'null'"
                # The fraction of this time is the code of a handler.
                fraction = ",'real'" if (table, name) == ("gone", "until") else ""
                wrong.append(f'typeof("{name}") NOT IN ({_KINDS[kind]}{nothing}{fraction})')
        [[n]] = db.execute(full_scan(f"SELECT count(*) FROM {table} WHERE {' OR '.join(wrong) or '0'}"))
        if not n and table in _TEXTS:
            n = sum(not is_json(text) for (text,) in db.execute(_TEXTS[table]))
        if n:
            yield table, n


def is_json(value: object) -> bool:
    """Whether a value is text that can be read as JSON."""
    try:
        orjson.loads(value)  # type: ignore[arg-type]
    except orjson.JSONDecodeError:
        return False
    return True


def damage(db: sqlite3.Connection, *, quick: bool) -> tuple[list[str], bool]:
    """Return the errors from SQLite's integrity check, and whether rebuilding the indexes would fix them all."""
    statement = _INTEGRITY["quick" if quick else "integrity"]
    try:
        found = [line for (line,) in db.execute(statement) if line != "ok"]
    except sqlite3.DatabaseError as error:
        return [str(error)], False
    return found, all(any(word in line for word in _INDEX_ERRORS) for line in found)
