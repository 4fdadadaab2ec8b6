"""The records of imports, in numbered pages. `batchq.features.imports.reports.queries` describes their content."""

from batchq.spool.engine.database import Database, QueueTransaction, Transaction
from batchq.spool.engine.schema import sql

_SAVE = sql("INSERT OR REPLACE INTO import_page(queue,id,page,at,data) VALUES(?,?,?,?,?)")
_READ = sql("SELECT CAST(data AS BLOB) FROM import_page WHERE queue=? AND id=? AND page=?")
_LIST = sql("SELECT id FROM import_page WHERE queue=? AND page=0 ORDER BY at DESC,rowid DESC LIMIT ?")
_DELETE = sql(
    "DELETE FROM import_page WHERE queue=?1 AND id IN (SELECT id FROM import_page AS record "
    "WHERE queue=?1 AND page=0 AND at BETWEEN ?2 AND ?3 "
    "AND NOT EXISTS(SELECT 1 FROM batch WHERE queue=?1 AND id=record.id))"
)
_SAVE_EXPIRING = sql("INSERT OR REPLACE INTO last_import(key,until,data) VALUES(?,?,?)")
_READ_EXPIRING = sql("SELECT CAST(data AS BLOB) FROM last_import WHERE key=? AND until>?")
_DELETE_EXPIRING = sql("DELETE FROM last_import WHERE until<=?")


def save(tx: QueueTransaction, import_id: str, page: int, data: bytes, expected: bytes | None) -> bool:
    if expected is not None:
        [stored] = tx.db.execute(_READ, (tx.queue, import_id, page)).fetchone() or [b""]
        if stored != expected:
            return False
    tx.db.execute(_SAVE, (tx.queue, import_id, page, tx.now, data))
    return True


def read(database: Database, queue: str, import_id: str, page: int) -> bytes:
    rows = database.query(_READ, (queue, import_id, page))
    return rows[0][0] if rows else b""


def ids(database: Database, queue: str, limit: int) -> list[str]:
    return [import_id for (import_id,) in database.query(_LIST, (queue, limit))]


def delete_old(tx: QueueTransaction, since_ms: int, cutoff_ms: int) -> None:
    """Delete the imports that have no batch any more and were last saved in this period."""
    tx.db.execute(_DELETE, (tx.queue, since_ms, cutoff_ms))


def save_expiring(tx: Transaction, key: str, data: bytes, ttl_ms: int) -> int:
    now_ms = tx.now_us // 1000
    tx.db.execute(_DELETE_EXPIRING, (now_ms,))
    return tx.db.execute(_SAVE_EXPIRING, (key, now_ms + ttl_ms, data)).rowcount


def read_expiring(database: Database, key: str, now_ms: int) -> bytes:
    rows = database.query(_READ_EXPIRING, (key, now_ms))
    return rows[0][0] if rows else b""
