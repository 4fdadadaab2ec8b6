"""Enqueues jobs in Redis, or in this host's spool while Redis cannot take them.

Only the first call of an outage waits for `enqueue_timeout`. A call that may have reached Redis is spooled with its
idempotency key, so that its jobs run once. After a successful call, the producer forwards a few spooled files.

An ordered call never overtakes spooled jobs. A call is ordered if it has a sequence, or with the `ordered` setting.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from batchq import log
from batchq.core.clock import SYSTEM, monotonic
from batchq.core.envelope import backdate
from batchq.core.forks import PerProcess, Stage, on_fork
from batchq.core.record import has_sequence
from batchq.core.store import OutagePolicy, RetentionPeriods, Sent
from batchq.errors import BatchqError, QueueFull, StoreFull, StoreUnavailable
from batchq.job import IdempotencyKey, NewJob, Results
from batchq.stores.redis.store import RedisStore
from batchq.stores.redis.transport.outage import Outage

if TYPE_CHECKING:
    from batchq.stores.fallback.forward import RedisDrain
    from batchq.stores.redis.durability import ForwardConfirm

#: The most that a producer forwards after one call.
_FORWARD_FILES, _FORWARD_JOBS = 32, 500
#: The pause after an attempt that forwarded nothing.
_FORWARD_PAUSE_S = 0.5
#: How long a call that cannot be spooled waits for the spool to shrink, and the pause between its checks.
_FLUSH_TIMEOUT_S, _FLUSH_PAUSE_S = 5.0, 0.02
#: The disk space that is left for this host's workers.
_RESERVE_BYTES = 16 << 20
#: File systems that do not outlive the machine or the container.
EPHEMERAL = frozenset(("tmpfs", "ramfs", "overlay", "aufs", "rootfs", "devtmpfs"))


def fault_of(path: str, *, ephemeral: bool) -> str:
    """Return why a path cannot hold the fallback spool, or an empty string if it can. Creates nothing."""
    from batchq.spool.disk import fs

    existing = fs.real_path(path)
    while not os.path.exists(existing):
        existing = os.path.dirname(existing)
    kind = fs.kind_of_fs(existing)
    if kind in EPHEMERAL and not ephemeral:
        return (
            f"spool: {path} is on {kind}, which may be lost with this machine or container; set BATCHQ_SPOOL to a "
            "path on a disk or volume, or fallback_ephemeral = true"
        )
    if not os.access(existing, os.W_OK | os.X_OK):
        return f"spool: {existing} can't be written by this user; set BATCHQ_SPOOL, or change its owner"
    return ""


class Fallback:
    """A Redis store with its fallback spool. Threads may share it."""

    def __init__(
        self,
        store: RedisStore,
        path: str,
        limits: RetentionPeriods,
        *,
        ephemeral: bool = False,
        max_pending: Callable[[str], int] = lambda queue: 0,
        confirm: ForwardConfirm = "reply",
        ordered: bool = False,
    ) -> None:
        def open_drain() -> RedisDrain:
            # Imported here because most producers never spool a job.
            from batchq.stores.fallback.forward import RedisDrain

            return RedisDrain(store, path, limits, max_pending=max_pending, confirm=confirm)

        self._store = store
        self._path = path
        self._orders_all_calls = ordered
        #: Why jobs were last spooled.
        self.reason = "earlier jobs are still waiting there"
        self._fault = fault_of(path, ephemeral=ephemeral)
        if self._fault:
            log.event("warning", "fallback_off", why=self._fault)
        else:
            store.set_outage_policy(OutagePolicy(fail_fast=True, log=not store.outage.quiet))
        #: In progress while the server is reachable but refuses jobs, as when it is full.
        self._refusal = Outage(store.destination, ("store_refuses", "store_takes"))
        #: The outage during which jobs were last spooled. Ordered calls that wait behind them count towards it.
        self._outage = self._refusal
        self._drain = PerProcess(open_drain)
        self._drain_lock = PerProcess(threading.Lock)
        #: Initially true, because an earlier process may have left files.
        self._may_have_files = not self._fault
        self._forward_at = 0.0
        on_fork(Stage.FALLBACK, before=self._before_fork, in_parent=self._after_fork_in_parent)

    def enqueue(
        self,
        queue: str,
        jobs: Sequence[NewJob],
        mark: IdempotencyKey | None = None,
        *,
        max_pending: int = 0,
        sent: Sent[Results] | None = None,
        called_us: int | None = None,
    ) -> Results | None:
        """Enqueue one chunk, or collect the reply to `sent`. Return None if the jobs were spooled.

        Their times count from `called_us` by this host's clock, or from now. Raises StoreUnavailable or StoreFull if
        the spool fails too, QueueFull with `max_pending`, and SpoolError if an ordered call cannot read the spool.
        """
        called_us = called_us or SYSTEM.now_us()
        must_wait = sent is None and self.must_wait(jobs)
        if must_wait:
            self._forward()
            if self._has_earlier_jobs():
                self._drop(queue, jobs, mark, called_us)
                self._outage.spooled += len(jobs)
                return None
        try:
            if sent is not None:
                results = sent.answer()
            else:
                current = backdate(jobs, called_us, SYSTEM.now_us()) if must_wait or self._orders_all_calls else jobs
                results = self._store.enqueue(queue, current, mark, max_pending=max_pending)
        except (StoreUnavailable, StoreFull) as error:
            self.spool(queue, jobs, error, called_us, mark)
            if (outage := self._store.outage_of(error)) is None:
                outage = self._refusal
                outage.begin(error)
            outage.spooled += len(jobs)
            self._outage = outage
            return None
        if self._refusal.since is not None:
            self._refusal.end()
        if self._may_have_files:
            self._forward()
        return results

    def must_wait(self, jobs: Sequence[NewJob]) -> bool:
        """Return whether this is an ordered call, and would overtake spooled jobs. Raises SpoolError."""
        for job in jobs:
            if self._orders_all_calls or has_sequence(job.row):
                return not self._fault and self._has_earlier_jobs()
        return False

    def flush_before(self, jobs: Sequence[NewJob]) -> None:
        """Empty the spool if these jobs, which cannot be spooled, have a sequence. Raises StoreUnavailable."""
        if not any(has_sequence(job.row) for job in jobs):
            return
        fewest, deadline = sys.maxsize, 0.0
        while self.must_wait(jobs):
            if (waiting := self._drain.get().waiting()) < fewest:
                fewest, deadline = waiting, monotonic() + _FLUSH_TIMEOUT_S
            elif monotonic() >= deadline:
                raise StoreUnavailable(
                    f"Earlier jobs still wait in the fallback spool {self._path}. A job with a sequence must not "
                    "overtake them, and a job in a batch cannot be spooled. Try again when they have been forwarded."
                )
            else:
                time.sleep(_FLUSH_PAUSE_S)
            self._forward()

    def spool(
        self,
        queue: str,
        jobs: Sequence[NewJob],
        error: StoreUnavailable | QueueFull,
        called_us: int,
        mark: IdempotencyKey | None = None,
    ) -> None:
        """Spool the jobs of a call that failed with `error`. `mark` is the key of an earlier attempt, if any."""
        self.reason = str(error)
        if self._fault:
            raise _extended(error, f"and there is no fallback: {self._fault}") from error
        try:
            self._drop(queue, jobs, mark if error.mark is None else IdempotencyKey(*error.mark), called_us)
        except BatchqError as spool_error:
            raise _extended(error, f"and the fallback spool also failed: {spool_error}") from spool_error

    def _drop(self, queue: str, jobs: Sequence[NewJob], mark: IdempotencyKey | None, called_us: int) -> None:
        from batchq.spool.inbox import drop
        from batchq.spool.inbox_format import address_of

        pairs = [(queue, job) for job in backdate(jobs, called_us, SYSTEM.now_us())]
        address = address_of(self._store.destination)
        drop(self._path, pairs, mark=mark, maybe=mark is not None, to=address, room=_RESERVE_BYTES)
        self._may_have_files = True

    def _has_earlier_jobs(self) -> bool:
        """Return whether a call that went to Redis now could overtake spooled jobs."""
        drain = self._drain.get()
        # Check sent/ first, so that a file that another process returns to work/ meanwhile is not missed.
        if drain.unconfirmed():
            try:
                with self._drain_lock.get():
                    if drain.sent.lost():
                        return True
            except (StoreUnavailable, StoreFull):
                return True
        return drain.waiting() > 0

    def _forward(self) -> None:
        """Forward a few files. This must not fail the caller's enqueue, or make it wait for another thread."""
        lock = self._drain_lock.get()
        if monotonic() < self._forward_at or not lock.acquire(blocking=False):
            return
        try:
            drain = self._drain.get()
            # Cleared first, so that a file that another thread spools meanwhile sets it again.
            self._may_have_files = False
            forwarded = drain.run(_FORWARD_FILES, _FORWARD_JOBS)
            if drain.waiting() or drain.unconfirmed():
                self._may_have_files = True
            if not forwarded.files:
                self._forward_at = monotonic() + _FORWARD_PAUSE_S
        except BatchqError as error:
            self._may_have_files, self._forward_at = True, monotonic() + _FORWARD_PAUSE_S
            log.event("debug", "forwarding_failed", error=str(error))
        finally:
            lock.release()

    def _before_fork(self) -> None:
        # A child must not inherit the inbox's lock, because it would keep it if this process were killed.
        self._drain_lock.get().acquire()

    def _after_fork_in_parent(self) -> None:
        self._drain_lock.get().release()


def _extended(error: StoreUnavailable | QueueFull, text: str) -> StoreUnavailable | QueueFull:
    """Return a copy of an error, including `maybe` and `mark`, with a longer message."""
    copy = type(error)(f"{error}; {text}")
    vars(copy).update(vars(error))
    return copy
