"""Lets the jobs of an outbox run while Redis confirms nothing, as when a replica is missing.

A row stays until it is confirmed, so the relay does not get beyond its first page. The later rows are therefore also
sent without a confirmation, and kept. Their idempotency keys make the confirmed resend harmless. The rows of a sequence
wait, because they would overtake an earlier job that a failover loses. So does a row that commits behind the cursor.
"""

from dataclasses import replace

from batchq.core.storage.store import Store
from batchq.core.util.clock import monotonic
from batchq.features.outbox.relay import PAGE_ROWS, Transfer
from batchq.features.outbox.table import OutboxTable


class UnconfirmedRows:
    """`store` must not use `enqueue_confirm`."""

    def __init__(self, store: Store) -> None:
        self._store = store
        #: By queue, the id of the last row that was sent.
        self._cursors: dict[str, int] = {}

    def send_after(self, confirming: Transfer, table: OutboxTable, last_id: int, seconds: float) -> None:
        """If that transfer was not confirmed, send the rows up to an id, for about that long."""
        if not confirming.has_unconfirmed:
            self._cursors.clear()
            return
        deadline = monotonic() + seconds
        for queue in table.waiting_by_queue():
            while rows := table.unordered(queue, PAGE_ROWS, after_id=self._cursors.get(queue, 0), last_id=last_id):
                transfer = replace(confirming, store=lambda: self._store, stored=[], invalid=[], blocked={})
                transfer.send(rows)
                if transfer.is_store_down:
                    return
                if transfer.blocked:
                    break
                self._cursors[queue] = rows[-1].id
                if monotonic() >= deadline:
                    break
