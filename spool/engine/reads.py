"""Read-only queries: queue statistics, single jobs and pages of jobs."""

import sqlite3
from collections.abc import Sequence
from typing import Any, NoReturn

from batchq.core.formats.checkpoint import parse_checkpoint
from batchq.core.formats.payload import is_tagged_result, is_typed_result, result_suffix
from batchq.core.formats.record import summarize
from batchq.core.formats.states import TOTALS, State
from batchq.core.formats.steps import parse_waits
from batchq.errors import ConfigError
from batchq.job import Job, Page, QueueStats
from batchq.spool.engine import dead_calls, sequences
from batchq.spool.engine.checkpoints import CHECKPOINT
from batchq.spool.engine.damage import parse_json, read_history
from batchq.spool.engine.database import READ_QUEUE, Database
from batchq.spool.engine.delayed import BLOCKED
from batchq.spool.engine.groups import PLACE_BOUNDARY
from batchq.spool.engine.permits import RESUMED_LEAD_US
from batchq.spool.engine.ready import RESUMED_BOUNDARY
from batchq.spool.engine.records import HISTORY
from batchq.spool.engine.schema import COUNTERS, COUNTS, DELAYED, PENDING, STATE, STATE_OF, sql
from batchq.spool.engine.steps import WAITS

_JOB = (
    "seq,id,state,rank,place,at,attempts,forgiven,crashes,lost,cancel,owner,CAST(row AS BLOB),batch,"
    "CASE WHEN noted THEN (SELECT reason FROM note WHERE note.seq=job.seq) END,"
    f"{HISTORY},{CHECKPOINT},CASE WHEN state={DELAYED} THEN {WAITS} END,"
    f"CASE WHEN at={BLOCKED} THEN (SELECT due FROM sequence_member m WHERE m.queue=job.queue AND m.seq=job.seq) END,"
    "CASE WHEN noted THEN (SELECT CAST(result AS BLOB) FROM note WHERE note.seq=job.seq) END"
)
_QUEUES = sql(
    "SELECT queue FROM tally WHERE enqueued>0 OR EXISTS(SELECT 1 FROM batch WHERE batch.queue=tally.queue) "
    "OR EXISTS(SELECT 1 FROM limit_override WHERE limit_override.queue=tally.queue) "
    "OR EXISTS(SELECT 1 FROM workflow WHERE workflow.queue=tally.queue) ORDER BY queue"
)
_NEXT_HEAD = sql(
    "SELECT rank,at,"
    "(SELECT at FROM job "
    f"WHERE state={PENDING} AND queue=?1 AND rank=head.rank AND place>{RESUMED_BOUNDARY} ORDER BY place),"
    "(SELECT at FROM job "
    f"WHERE state={PENDING} AND queue=?1 AND rank=head.rank AND place>{PLACE_BOUNDARY} ORDER BY place) "
    f"FROM job head WHERE state={PENDING} AND queue=?1 AND rank>?2 ORDER BY rank,place LIMIT 1"
)
_OTHER_COUNTS = sql(
    f"SELECT ({dead_calls.COUNT}),({sequences.COUNT_BLOCKED}),"
    "(SELECT count(*) FROM sequence_member INDEXED BY sequence_member_halted WHERE queue=?1 AND halted IS NOT NULL)"
)
_DUE = sql(
    f"SELECT count(*),coalesce(CAST(?2-min(at) AS INTEGER),0) FROM job WHERE state={DELAYED} AND queue=?1 AND at<=?2"
)
# Positions are times in us, except for the small numbers that 0.2.0 assigned. Those of resumed jobs have a lead.
_LIMITED = sql(
    f"SELECT count(*),?2-max(CASE WHEN place>1e12 THEN (?2-CAST(place/1000 AS INTEGER))%{RESUMED_LEAD_US // 1000} END),"
    "id FROM waiter WHERE queue=?1"
)
_ROW_AFTER_FIRST_CLAIM = sql("SELECT CAST(row AS BLOB) FROM job WHERE queue=? AND id=? AND attempts=1")
_GET = sql(f"SELECT {_JOB} FROM job WHERE queue=? AND id=?")

#: The columns that order the jobs of each state.
ORDER: dict[State, tuple[str, ...]] = {
    State.PENDING: ("rank", "place"),
    State.DELAYED: ("at", "place"),
    State.ACTIVE: ("owner", "seq"),
    State.DEAD: ("at", "seq"),
    State.COMPLETED: ("at", "seq"),
}
_LISTS = {
    state: sql(
        f"SELECT {_JOB} FROM job WHERE state={STATE[state]} AND queue=? AND ({first},{second})>(?,?) "
        f"ORDER BY {first},{second} LIMIT ?"
    )
    for state, (first, second) in ORDER.items()
}
# The first statement finds the jobs that ended at the same time as the previous one. With a single comparison of
# (at, seq), SQLite would read all of those again for each page.
_ENDED = {
    state: [
        sql(f"SELECT CAST(id AS TEXT),at FROM job WHERE state={STATE[state]} AND queue=?1 AND {rest} LIMIT ?4")
        for rest in ("at=?2 AND seq>?3 ORDER BY seq", "at>?2 ORDER BY at,seq")
    ]
    for state in (State.DEAD, State.COMPLETED)
}
_SORT_KEY = sql("SELECT at,seq FROM job WHERE queue=? AND id=? AND state+0=?")
_LOWEST = -(2**62)


def queues(database: Database) -> list[str]:
    return [name for (name,) in database.query(_QUEUES)]


def stats(database: Database, queue: str) -> QueueStats:
    with database.read() as db:
        row = db.execute(READ_QUEUE, (queue,)).fetchone() or (0,) * len(COUNTERS)
        since, now_ms = _oldest_ready_ms(db, queue), database.clock.now_us() // 1000
        [[calls, blocked, halted]] = db.execute(_OTHER_COUNTS, (queue,))
        [[due, due_age_ms]] = db.execute(_DUE, (queue, now_ms))
        [[limited, limited_ms, oldest_id]] = db.execute(_LIMITED, (queue, now_ms))
        if limited_ms:
            limited_ms = min(limited_ms, _first_ready_ms(db, queue, oldest_id) or limited_ms)
    counters = dict(zip(COUNTERS, row, strict=False))
    return QueueStats(
        paused=bool(counters["paused"]),
        counts={state.value: counters[column] for state, column in COUNTS.items()},
        totals={name: counters[name] for name in TOTALS},
        oldest_pending_age_ms=0 if since is None else max(0, now_ms - since),
        dead_calls=calls,
        blocked=blocked,
        halted=halted,
        due=due,
        oldest_due_age_ms=due_age_ms,
        limited=limited,
        oldest_limited_age_ms=max(0, now_ms - (limited_ms or now_ms)),
    )


def _first_ready_ms(db: sqlite3.Connection, queue: str, job_id: str) -> int | None:
    """Return when a job became ready for its first claim. That is unknown after another claim, and in a sequence."""
    for [row] in db.execute(_ROW_AFTER_FIRST_CLAIM, (queue, job_id)):
        summary = summarize(row)
        return None if summary.fields["sequence"] else summary.ready_ms
    return None


def _oldest_ready_ms(db: sqlite3.Connection, queue: str) -> int | None:
    """Return the earliest ready time among the first jobs of each priority: resumed, grouped and other ones."""
    times, rank = [], _LOWEST
    while row := db.execute(_NEXT_HEAD, (queue, rank)).fetchone():
        rank, *heads = row
        times += [at for at in heads if isinstance(at, int)]
    return min(times, default=None)


def get(database: Database, queue: str, job_id: str) -> Job | None:
    rows = database.query(_GET, (queue, job_id))
    return _job(queue, rows[0]) if rows else None


def get_many(database: Database, queue: str, ids: Sequence[str]) -> list[Job]:
    with database.read() as db:
        return [_job(queue, row) for job_id in ids for row in db.execute(_GET, (queue, job_id))]


def jobs(database: Database, queue: str, state: State, cursor: str, limit: int) -> Page:
    if state not in _LISTS:
        return Page((), "")
    limit = max(1, limit)
    rows = database.query(_LISTS[state], (queue, *parse_cursor(cursor, state), limit + 1))
    if len(rows) > limit and not all(isinstance(key, int) for key in rows[limit - 1][3:6]):
        # A cursor cannot point at a damaged sort key, so the page grows past it.
        return jobs(database, queue, state, cursor, 2 * limit)
    page = tuple(_job(queue, row) for row in rows[:limit])
    return Page(page, _cursor_of(rows[limit - 1], state) if len(rows) > limit else "")


def first_ended(
    database: Database, queue: str, state: State, limit: int, after: str
) -> tuple[list[tuple[str, int]], int]:
    rows: list[tuple[str, Any]] = []
    with database.read() as db:
        counters = dict(zip(COUNTERS, db.execute(READ_QUEUE, (queue,)).fetchone() or (), strict=False))
        start = db.execute(_SORT_KEY, (queue, after, STATE[state])).fetchone() if after else (_LOWEST, _LOWEST)
        if start:
            for statement in _ENDED[state]:
                rows += db.execute(statement, (queue, *start, limit - len(rows)))
    return [(job_id, _typed(at, int, 0)) for job_id, at in rows], counters.get(COUNTS[state], 0)


def _cursor_of(row: tuple[Any, ...], state: State) -> str:
    columns = dict(zip(("seq", "id", "state", "rank", "place", "at"), row[:6], strict=True)) | {"owner": row[11]}
    first, second = (columns[name] for name in ORDER[state])
    # The number comes first, because a worker's id may contain any character.
    return f"{state.value}:{second}:{first}"


def parse_cursor(cursor: str, state: State) -> tuple[Any, int]:
    """Return the sort key after which a page begins. Raises ConfigError for a cursor from another list or store."""
    if not cursor:
        return ("" if state is State.ACTIVE else _LOWEST), _LOWEST
    name, _, rest = cursor.partition(":")
    second, _, first = rest.partition(":")
    if name != state.value:
        _refuse(cursor, state)
    try:
        numbers = int(second), 0 if state is State.ACTIVE else int(first)
    except ValueError:
        _refuse(cursor, state)
    if not all(-(2**63) <= number < 2**63 for number in numbers):
        _refuse(cursor, state)
    return (first if state is State.ACTIVE else numbers[1]), numbers[0]


def _refuse(cursor: str, state: State) -> NoReturn:
    raise ConfigError(
        f"cursor: {cursor!r:.100} is not valid for this store's {state.value} list; use the previous page's cursor, "
        'or "" to start again'
    )


def _typed(value: object, kind: type, default: object = None) -> Any:
    return value if isinstance(value, kind) else default


def _job(queue: str, columns: tuple[Any, ...]) -> Job:
    """Build a Job. Damaged values read as defaults, so that the job can still be listed and purged."""
    _, job_id, state, *numbers, owner, raw, batch, reason, errors, saved, waits, own_due, result = columns
    rank, _, at, attempts, forgiven, crashes, lost, cancel = (n if isinstance(n, int) else 0 for n in numbers)
    row = summarize(raw)
    return Job(
        id=str(job_id),
        queue=queue,
        **row.fields,
        state=STATE_OF.get(state, State.DEAD),
        attempts=attempts,
        priority=-rank,
        enqueued_ms=row.enqueued_ms,
        since_ms=_typed(own_due, int, row.ready_ms) if at == BLOCKED else at,
        blocked=at == BLOCKED,
        waits_for=parse_waits(waits, attempts) if waits and row.fields["has_steps"] else None,
        forgiven=forgiven,
        crashes=crashes,
        lost=lost,
        reason=_typed(reason, str, ""),
        errors=tuple(read_history(errors)),
        worker=_typed(owner, str, ""),
        cancel=bool(cancel),
        result=parse_json(result),
        typed_result=is_typed_result(result),
        tagged_result=is_tagged_result(result),
        _result_notes=result_suffix(result),
        batch=_typed(batch, str, ""),
        **parse_checkpoint(saved, row.enqueued_ms)._asdict(),
    )
