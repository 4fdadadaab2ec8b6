"""The store of an isolated `app.pool()`, which no other program uses."""

import os
import shutil
import tempfile
import weakref
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager

# Imported before the fork, or the caller and the master would each import its modules.
import batchq.spool  # noqa: F401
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
        #: Whether to delete it as soon as the block ends, even with unfinished jobs.
        self.is_disposable = False
        self._blocks = 0
        self._undo = ExitStack()

    def _join(self) -> None:
        if not self._blocks:
            self._undo.enter_context(self._producer.overriding(self._flags))
            self._producer.temporary_reader, _in_use[self._producer] = self._reader, self
        self._blocks += 1

    def _leave(self) -> None:
        with self._producer.lock:
            self._blocks -= 1
            if self._blocks:
                return
            self._undo.close()
            self._producer.temporary_reader = None
            del _in_use[self._producer]
        if self.is_disposable:
            self._delete()
        else:
            self._keep_if_unfinished()

    def _keep_if_unfinished(self) -> None:
        """Keep the spool, and log its path, if it has jobs that have yet to run."""
        with closing(self._reader):
            store = self._reader.store
            counts = [store.stats(queue).counts for queue in store.queues()]
        if jobs := sum(one[state] for one in counts for state in ("pending", "delayed", "active")):
            self._delete.detach()
            why = "The pool has ended before these jobs ran. To run them, use App(spool=...) with this path."
            log.event("warning", "temporary_spool_kept", jobs=jobs, path=self.path, why=why)


_in_use: dict[Producer, TemporarySpool] = {}


@contextmanager
def temporary_store(producer: Producer) -> Iterator[TemporarySpool]:
    """Make a temporary spool the app's store. Blocks that overlap, in any order, share it until the last one ends."""
    with producer.lock:
        spool = _in_use.get(producer) or TemporarySpool(producer)
        spool._join()
    try:
        yield spool
    finally:
        spool._leave()


def _delete(path: str, owner_pid: int) -> None:
    if os.getpid() == owner_pid:
        shutil.rmtree(path, ignore_errors=True)
