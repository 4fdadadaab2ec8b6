"""Limits that replace those in the code (`limit_override`), and the counts of their tags (`override_tag`).

`batchq.core.storage.overrides` describes them.
"""

from dataclasses import replace

from batchq.core.storage.gates import LimiterSpec
from batchq.core.storage.overrides import Override, format_record, parse_record, tags_in
from batchq.spool.engine.database import Database, QueueTransaction
from batchq.spool.engine.schema import sql

#: A queue's tags, one per line, or NULL.
TAGS = "SELECT group_concat(tag,char(10)) FROM override_tag WHERE queue=?1"

_READ = sql("SELECT record FROM limit_override WHERE queue=? AND name=?")
_ALL = sql("SELECT name,record FROM limit_override WHERE queue=?")
_WRITE = sql("INSERT OR REPLACE INTO limit_override(queue,name,until,record) VALUES(?,?,?,?)")
_DELETE = sql("DELETE FROM limit_override WHERE queue=? AND name=?")
_ENDED = sql("SELECT name FROM limit_override WHERE queue=? AND until<=? ORDER BY until,name LIMIT ?")
_COUNT_TAG = sql(
    "INSERT INTO override_tag(queue,tag,overrides) VALUES(?1,?2,?3) "
    "ON CONFLICT(queue,tag) DO UPDATE SET overrides=overrides+?3"
)
_DELETE_UNUSED_TAG = sql("DELETE FROM override_tag WHERE queue=? AND tag=? AND overrides<=0")


def _stored(tx: QueueTransaction, name: str) -> str:
    row = tx.db.execute(_READ, (tx.queue, name)).fetchone()
    return "" if row is None else str(row[0])


def read(tx: QueueTransaction, name: str) -> Override | None:
    """Return None if the limiter has no override, or if that has ended or is damaged."""
    override = parse_record(_stored(tx, name))
    return override if override and override.applies_at(tx.now) else None


def write(tx: QueueTransaction, name: str, override: Override | None, tags: list[str]) -> None:
    """Store an override, or delete it."""
    old_tags = tags_in(_stored(tx, name))
    if override is None:
        tx.db.execute(_DELETE, (tx.queue, name))
    else:
        tx.db.execute(_WRITE, (tx.queue, name, override.until_ms or None, format_record(override, tags)))
    tx.db.executemany(_COUNT_TAG, [(tx.queue, tag, 1) for tag in tags] + [(tx.queue, tag, -1) for tag in old_tags])
    tx.execute_each(_DELETE_UNUSED_TAG, old_tags)


def note_code(tx: QueueTransaction, override: Override, spec: LimiterSpec) -> Override:
    """Keep the code's values for listings, because an idle limiter has no state."""
    noted = replace(override, code_limit=spec.limit, code_rate=spec.rate, code_period_ms=spec.period_ms)
    if noted != override:
        write(tx, spec.name, noted, tags_in(_stored(tx, spec.name)))
    return noted


def ended(tx: QueueTransaction, limit: int) -> list[str]:
    return [name for (name,) in tx.db.execute(_ENDED, (tx.queue, tx.now, limit))]


def records(database: Database, queue: str) -> dict[str, str]:
    return {name: str(record) for name, record in database.query(_ALL, (queue,))}
