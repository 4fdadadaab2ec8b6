"""Drains a fallback spool's inbox into Redis."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence

from batchq import log
from batchq.core.chunks import chunked, row_size
from batchq.core.clock import SYSTEM, Clock
from batchq.core.store import Concern, EnqueueCall, Ingested, RetentionPeriods
from batchq.errors import BatchqError, ConfigError, QueueFull, SpoolError, StoreError, StoreFull
from batchq.job import IdempotencyKey, Results
from batchq.spool.disk import fs
from batchq.spool.disk.layout import prepare
from batchq.spool.drain import Drain, JobGroups
from batchq.spool.inbox import InboxFile
from batchq.spool.inbox_format import address_in, address_of, jobs_in
from batchq.stores.fallback.confirm import SentFiles
from batchq.stores.redis.durability import ForwardConfirm
from batchq.stores.redis.store import RedisStore
from batchq.stores.redis.transport.outage import Outage

#: The size of one call. Calls are numbered, so every release must split a file in the same way.
CALL_JOBS, CALL_BYTES = 480, 1 << 20


class RedisDrain(Drain):
    """Forwards the files addressed to one store, and those without an address unless the spool has a database.

    With `everything`, it forwards all files. A file that exceeds its queue's `max_pending` waits, with all later files.
    `confirm` is the `forward_confirm` setting, and `hold_s` overrides the time for which that keeps a file.
    """

    _crash_points = ("W1", "W2", "W3", "W5")
    _store: RedisStore

    def __init__(
        self,
        store: RedisStore,
        path: str | os.PathLike[str],
        limits: RetentionPeriods,
        *,
        everything: bool = False,
        max_pending: Callable[[str], int] = lambda queue: 0,
        confirm: ForwardConfirm = "reply",
        hold_s: float | None = None,
        clock: Clock = SYSTEM,
    ) -> None:
        super().__init__(store, path, limits, clock=clock)
        self._everything = everything
        self._max_pending = max_pending
        self._confirm = confirm
        self._address = address_of(store.destination)
        self._has_database = False
        self._has_logged_others = False
        self._full = Outage(store.destination, ("forwarding_stands", "forwarding_goes_on"))
        self.sent = SentFiles(store, self._inbox.layout, confirm, clock, self._is_ours, hold_s)
        #: The server that received the latest calls, if they need confirmation.
        self._server_id = ""

    def unconfirmed(self) -> int:
        with self._disk_errors():
            return len(self.sent.names())

    def jobs_waiting(self) -> int:
        try:
            return sum(map(jobs_in, self._waiting_names()))
        except OSError:
            return 0

    def warnings(self) -> list[str]:
        try:
            self._store.check_confirm(self._confirm)
        except SpoolError as error:
            return [Concern(f"{error}; nothing is forwarded until this is fixed", grave=True)]
        except StoreFull:
            pass
        return []

    def _is_ours(self, name: str) -> bool:
        address = address_in(name)
        return self._everything or address == self._address or not (address or self._has_database)

    def _waiting_names(self) -> list[str]:
        self._has_database = fs.size_of(self._inbox.layout.db) > 0
        names = self._inbox.waiting()
        ours = list(filter(self._is_ours, names))
        if len(names) > len(ours) and not self._has_logged_others and not self._has_database:
            self._has_logged_others = True
            log.event("warning", "spooled_for_others", path=self.path, files=len(names) - len(ours), ours=self._address)
        return ours

    def _check_directory(self) -> None:
        try:
            prepare(self.path, ledger=False)
        except (ConfigError, StoreError) as error:
            raise SpoolError(str(error)) from error

    def _run_locked(self, files: int, jobs: int, size: int, deadline: float) -> Ingested:
        self.sent.check()
        ingested = super()._run_locked(files, jobs, size, deadline)
        if ingested.files:
            self.sent.check()
        return ingested

    def _calls(self, file_id: str, groups: JobGroups) -> list[EnqueueCall]:
        calls: list[EnqueueCall] = []
        for (queue, mark), jobs in groups.items():
            chunks = list(chunked(jobs, row_size, CALL_JOBS, CALL_BYTES))
            if mark is not None and len(chunks) > 1:
                raise ValueError(
                    f"mark: a mark must belong to a single enqueue call, but was found on {len(jobs)} jobs"
                )
            for chunk in chunks:
                calls.append(
                    EnqueueCall(queue, chunk, mark or IdempotencyKey(file_id, len(calls) + 1), self._max_pending(queue))
                )
        return calls

    def _enqueue(self, calls: Sequence[EnqueueCall]) -> Sequence[Results | BatchqError]:
        results: Sequence[Results | BatchqError]
        try:
            if self._confirm != "reply":
                self._server_id = self.sent.prepare([call.queue for call in calls])
            results = self._store.enqueue_calls(calls)
        except StoreFull as error:
            results = [error] * len(calls)
        except ConfigError as error:
            # The server does not support enqueue_confirm.
            raise SpoolError(str(error)) from error
        if full := next((result for result in results if isinstance(result, QueueFull)), None):
            self._full.begin(full)
        else:
            self._full.end()
        return results

    def _finish(self, file: InboxFile) -> None:
        if self._confirm == "reply":
            super()._finish(file)
        else:
            self.sent.add(file.name, self._server_id)
