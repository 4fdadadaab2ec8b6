"""The store of an isolated `app.pool()`, which no other program uses."""

from __future__ import annotations

import os
import shutil
import tempfile
import weakref
from collections.abc import Iterator
from contextlib import contextmanager

from batchq import log
from batchq.client.producer import Producer


class TemporarySpool:
    """A spool that is deleted when the block has ended and no `JobRef` refers to it, or when the program exits."""

    def __init__(self, producer: Producer) -> None:
        self._producer = producer
        self.path = tempfile.mkdtemp(prefix="batchq-pool-")
        self._flags = {**producer.flags, "url": f"spool:{self.path}", "spool": self.path, "durability": "process"}
        self._reader = Producer(producer.registry, producer.read_code())
        self._delete = weakref.finalize(self._reader, _delete, self.path, os.getpid())
        self._reader.pool_checks = producer.pool_checks
        self._reader.set_flags(self._flags)

    @contextmanager
    def as_store(self) -> Iterator[None]:
        """Make this the app's store inside the block."""
        producer = self._producer
        outer_reader, producer.temporary_reader = producer.temporary_reader, self._reader
        try:
            with producer.overriding(self._flags):
                yield
        finally:
            producer.temporary_reader = outer_reader

    def keep_if_unfinished(self) -> None:
        """Keep the spool, and log its path, if it has jobs that have yet to run."""
        store = self._producer.store
        counts = [store.stats(queue).counts for queue in store.queues()]
        if jobs := sum(one[state] for one in counts for state in ("pending", "delayed", "active")):
            self._delete.detach()
            why = "The pool has ended before these jobs ran. To run them, use App(spool=...) with this path."
            log.event("warning", "temporary_spool_kept", jobs=jobs, path=self.path, why=why)


def _delete(path: str, owner_pid: int) -> None:
    if os.getpid() == owner_pid:
        shutil.rmtree(path, ignore_errors=True)
