"""Deletes the records of old batches and imports. lua/promote.lua is the counterpart.

Batches with dead jobs stay. Reading them at every sweep would be slow, so a cursor passes over them once an hour.
"""

from typing import NamedTuple

from batchq.spool.engine import batches, imports
from batchq.spool.engine.database import QueueTransaction

_RECHECK_MS = 3_600_000


class ExpiryCursor(NamedTuple):
    #: The cutoff at which the pass began.
    began_ms: int = 0
    #: The pass has examined the records that are older than this time.
    since_ms: int = 0

    def at(self, cutoff_ms: int) -> ExpiryCursor:
        """Return this cursor, or that of a new pass if one is due."""
        if self.began_ms <= cutoff_ms < self.began_ms + _RECHECK_MS:
            return self
        return ExpiryCursor(cutoff_ms)


def delete_records(tx: QueueTransaction, cursor: ExpiryCursor, cutoff_ms: int) -> ExpiryCursor:
    """Delete some of the records up to the cutoff, and return where to continue."""
    cursor = cursor.at(cutoff_ms)
    next_ms = batches.delete_ended(tx, cursor.since_ms, cutoff_ms)
    imports.delete_old(tx, cursor.since_ms, cutoff_ms)
    return cursor._replace(since_ms=next_ms)
