"""The cursors and progress of jobs."""

from collections.abc import Iterable, Sequence

from batchq.core.formats.states import ResultCode
from batchq.job import Claim
from batchq.spool.engine.database import Database, QueueTransaction
from batchq.spool.engine.schema import ACTIVE, sql

#: A job's record, as a column of a query on the `job` table.
CHECKPOINT = "(SELECT CAST(record AS BLOB) FROM checkpoint WHERE checkpoint.queue=job.queue AND checkpoint.id=job.id)"

_OF_CLAIM = sql(f"SELECT {CHECKPOINT} FROM job WHERE queue=? AND id=? AND state={ACTIVE} AND owner=? AND attempts=?")
_GET = sql("SELECT CAST(record AS BLOB) FROM checkpoint WHERE queue=? AND id=?")
_PUT = sql("INSERT OR REPLACE INTO checkpoint(queue,id,record) VALUES(?,?,?)")
_DELETE = sql("DELETE FROM checkpoint WHERE queue=? AND id=?")


def checkpoint(tx: QueueTransaction, worker: str, claim: Claim, sequence: int, data: bytes) -> ResultCode:
    row = tx.db.execute(_OF_CLAIM, (tx.queue, claim.id, worker, claim.token)).fetchone()
    if row is None:
        return ResultCode.STALE
    writer = f"{claim.token} {worker}".encode()
    saved, _, saved_by = (row[0] or b"").partition(b"\n")[0].partition(b" ")
    if saved_by != writer or not saved.isdigit() or int(saved) < sequence:
        tx.db.execute(_PUT, (tx.queue, claim.id, b"%d %b\n%b" % (sequence, writer, data)))
    return ResultCode.OK


def checkpoints(database: Database, queue: str, ids: Sequence[str]) -> list[bytes]:
    with database.read() as db:
        return [(db.execute(_GET, (queue, job_id)).fetchone() or [b""])[0] for job_id in ids]


def restore(tx: QueueTransaction, job_id: str, record: bytes) -> None:
    """Store the checkpoint of a job from another store."""
    tx.db.execute(_PUT, (tx.queue, job_id, record))


def exists(tx: QueueTransaction, job_id: str) -> bool:
    return tx.exists(_GET, job_id)


def delete(tx: QueueTransaction, ids: Iterable[str]) -> None:
    tx.execute_each(_DELETE, ids)
