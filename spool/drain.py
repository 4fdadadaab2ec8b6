"""Moves the jobs in an inbox into a store, each exactly once.

A file is deleted only after its jobs are stored under idempotency keys that depend on nothing but the file. After a
crash at any point, the next drain therefore repeats the same calls, and the store ignores those that it has.
"""

from __future__ import annotations

import math
import os
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from batchq import log
from batchq.core.clock import SYSTEM, Clock, monotonic
from batchq.core.envelope import backdate
from batchq.core.store import EnqueueCall, Ingested, RetentionPeriods, Store
from batchq.errors import BatchqError, ConfigError, InternalError, QueueFull, SpoolError
from batchq.job import IdempotencyKey, NewJob, Results
from batchq.spool.disk import fs, reserve, wake
from batchq.spool.inbox import Inbox, InboxFile
from batchq.spool.inbox_format import address_in

#: Files are sent to the store together until they have this many jobs or bytes.
_GROUP_JOBS, _GROUP_BYTES = 1000, 1 << 20
#: How long the files of a queue wait after the store refused one of them.
_RETRY_S = 5.0
_TIDY_INTERVAL_S = 600.0

#: A file's jobs by queue and by the idempotency key of their original call, in the order of their first lines.
JobGroups = dict[tuple[str, IdempotencyKey | None], list[NewJob]]


class Drain(ABC):
    """Drains one inbox into one store. Subclasses choose the files and their keys, and say when a file is deleted."""

    #: The names in FORMAT.md of the crash points after files are taken, read, stored and deleted.
    _crash_points: tuple[str, str, str, str]

    def __init__(
        self, store: Store, path: str | os.PathLike[str], limits: RetentionPeriods, *, clock: Clock = SYSTEM
    ) -> None:
        self._store = store
        self._inbox = Inbox(path, clock)
        self.path = self._inbox.layout.root
        self._limits = limits
        self._clock = clock
        self._tidy_at = 0.0
        #: For each queue that refuses jobs: when to try again, and its error.
        self._blocked: dict[str, tuple[float, BatchqError]] = {}
        #: The queues of each file that waits for a blocked queue, so that the file is not read on every run.
        self._postponed: dict[str, set[str]] = {}
        #: When the current run began. A queue stays blocked for a whole run, so that its files keep their order.
        self._run_began = 0.0

    def run(self, files: int = 500, jobs: int = 5000, *, size: int = 32 << 20, seconds: float = math.inf) -> Ingested:
        """Store files until one of the limits is reached. Call it again at once if it stores or rejects any.

        Does nothing while another process drains the inbox. Raises SpoolError if the inbox is unusable, and
        StoreUnavailable or StoreFull. The files then stay for the next run.
        """
        deadline = monotonic() + seconds
        with self._disk_errors():
            if self._clock.monotonic() >= self._tidy_at:
                self._tidy_at = self._clock.monotonic() + _TIDY_INTERVAL_S
                self._tidy()
            if not self.waiting() and not self.unconfirmed():
                return Ingested()
            self._check_directory()
            with self._inbox.locked() as is_locked:
                return self._run_locked(files, jobs, size, deadline) if is_locked else Ingested()

    def waiting(self) -> int:
        """Return the number of files that this drain has yet to store. Raises SpoolError."""
        with self._disk_errors():
            return len(self._waiting_names())

    def unconfirmed(self) -> int:
        """Return the number of stored files that are kept until the store confirms them. Raises SpoolError."""
        return 0

    def jobs_waiting(self) -> int:
        """Return the number of jobs that wait on this host for a remote store, or 0 if that is unknown."""
        return 0

    def warnings(self) -> list[str]:
        """Return a sentence for each setting that keeps files from being stored."""
        return []

    @property
    def blocked_by(self) -> BatchqError | None:
        """The error of a queue that refuses jobs, if there is one."""
        return next((error for _, error in self._blocked.values()), None)

    @abstractmethod
    def _is_ours(self, name: str) -> bool:
        """Return whether a file is meant for this store."""

    @abstractmethod
    def _calls(self, file_id: str, groups: JobGroups) -> list[EnqueueCall]:
        """Return the calls that store a file. Every release must return the same ones. Raises ValueError."""

    @abstractmethod
    def _enqueue(self, calls: Sequence[EnqueueCall]) -> Sequence[Results | BatchqError]: ...

    def _finish(self, file: InboxFile) -> None:
        """Dispose of a file whose jobs are stored."""
        self._inbox.delete(file.name)
        fs.passed(self._crash_points[3])

    def _tidy(self) -> None:
        if fs.names(self._inbox.layout.tmp):
            self._check_directory()
            self._inbox.tidy()

    def _waiting_names(self) -> list[str]:
        return list(filter(self._is_ours, self._inbox.waiting()))

    def _run_locked(self, files: int, jobs: int, size: int, deadline: float) -> Ingested:
        count: Counter[str] = Counter()
        self._run_began = self._clock.monotonic()
        while True:
            names = self._inbox.take(files, lambda name: self._is_ours(name) and not self._must_wait(name))
            fs.passed(self._crash_points[0])
            for group in self._read_groups(names, count, deadline):
                fs.passed(self._crash_points[1])
                has_room = self._store_group(group, count)
                if not has_room or count["jobs"] >= jobs or count["bytes"] >= size:
                    break
            # If every file was for a blocked queue, files for other queues may be waiting behind them.
            if len(names) < files or not all(map(self._must_wait, names)) or monotonic() >= deadline:
                return Ingested(count["files"], count["jobs"], count["bad"])

    def _read_groups(
        self, names: Sequence[str], count: Counter[str], deadline: float
    ) -> Iterator[list[tuple[InboxFile, list[EnqueueCall]]]]:
        """Yield the valid files with their calls, a group at a time. At least one file is read despite the deadline."""
        group: list[tuple[InboxFile, list[EnqueueCall]]] = []
        jobs = size = 0
        for name in names:
            try:
                file = self._inbox.read(name, self._limits.mark_ttl_ms)
                calls = self._calls(file.id, self._group_jobs(file))
            except FileNotFoundError:
                continue
            except ValueError as error:
                self._reject(name, error, count)
            else:
                count["bytes"] += file.size
                if any(map(self._is_blocked, file.queues)):
                    self._postponed[name] = file.queues
                else:
                    group.append((file, calls))
                    jobs, size = jobs + len(file.lines), size + file.size
            if jobs >= _GROUP_JOBS or size >= _GROUP_BYTES:
                yield group
                group, jobs, size = [], 0, 0
            if monotonic() >= deadline:
                break
        if group:
            yield group

    def _group_jobs(self, file: InboxFile) -> JobGroups:
        """Subtract the time that each job has waited by this host's clock. The store's clock counts the rest."""
        now_us = self._clock.now_us()
        groups: JobGroups = {}
        for line in file.lines:
            groups.setdefault((line.queue, line.mark), []).extend(backdate([line.job], line.called_ms * 1000, now_us))
        return groups

    def _store_group(self, group: Sequence[tuple[InboxFile, list[EnqueueCall]]], count: Counter[str]) -> bool:
        """Store some files, and finish, reject or postpone each. Return False if a queue or the store is full."""
        results = iter(self._enqueue([call for _, calls in group for call in calls]))
        fs.passed(self._crash_points[2])
        has_room = True
        for file, calls in group:
            outcomes = [(call.queue, next(results)) for call in calls]
            errors = [(queue, result) for queue, result in outcomes if isinstance(result, BatchqError)]
            if not errors:
                self._unblock(file)
                self._finish(file)
                count.update(files=1, jobs=len(file.lines))
            elif any(isinstance(error, QueueFull) for _, error in errors):
                has_room = False
            elif invalid := [error for _, error in errors if isinstance(error, ConfigError | InternalError)]:
                self._reject(file.name, invalid[0], count)
            else:
                self._block(file, errors)
        return has_room

    def _reject(self, name: str, error: Exception, count: Counter[str]) -> None:
        self._inbox.reject(name, str(error))
        count["bad"] += 1

    def _block(self, file: InboxFile, errors: Sequence[tuple[str, BatchqError]]) -> None:
        self._postponed[file.name] = file.queues
        for queue, error in errors:
            if queue not in self._blocked:
                why = "this queue's spooled jobs wait until the store accepts them"
                log.event("error", "forwarding_stands", queue=queue, error=str(error), why=why)
            self._blocked[queue] = self._clock.monotonic() + _RETRY_S, error

    def _unblock(self, file: InboxFile) -> None:
        self._postponed.pop(file.name, None)
        for queue in sorted(file.queues & self._blocked.keys()):
            del self._blocked[queue]
            log.event("warning", "forwarding_goes_on", queue=queue)

    def _is_blocked(self, queue: str) -> bool:
        return queue in self._blocked and self._run_began < self._blocked[queue][0]

    def _must_wait(self, name: str) -> bool:
        return any(map(self._is_blocked, self._postponed.get(name, ())))

    def _check_directory(self) -> None:  # noqa: B027
        """Raise SpoolError if the spool cannot be trusted. Opening its database has already checked that."""

    @contextmanager
    def _disk_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise SpoolError(f"spool: {self.path}: {error}; check the disk and the owner") from error


class DatabaseDrain(Drain):
    """Drains an inbox into the database of the same spool."""

    _crash_points = ("I1", "I2", "I4", "I5")

    def __init__(
        self, store: Store, path: str | os.PathLike[str], limits: RetentionPeriods, *, clock: Clock = SYSTEM
    ) -> None:
        super().__init__(store, path, limits, clock=clock)
        #: The (queue, stream) pairs of files that were deleted since work/ was last synced.
        self._deleted: list[tuple[str, str]] = []
        #: The pairs of files that a power failure can no longer bring back, so that their keys can be deleted.
        self._finished: list[tuple[str, str]] = []

    def _is_ours(self, name: str) -> bool:
        return not address_in(name)

    def _calls(self, file_id: str, groups: JobGroups) -> list[EnqueueCall]:
        return [EnqueueCall(queue, jobs, mark or IdempotencyKey(file_id, 1)) for (queue, mark), jobs in groups.items()]

    def _run_locked(self, files: int, jobs: int, size: int, deadline: float) -> Ingested:
        # A run syncs work/ before it stores anything.
        self._finished += self._deleted
        self._deleted = []
        return super()._run_locked(files, jobs, size, deadline)

    def _enqueue(self, calls: Sequence[EnqueueCall]) -> Sequence[Results | BatchqError]:
        results = self._store.enqueue_calls(calls, self._finished)
        self._finished = []
        return results

    def _finish(self, file: InboxFile) -> None:
        super()._finish(file)
        self._deleted += [(queue, file.id) for queue in file.queues]

    def _tidy(self) -> None:
        super()._tidy()
        wake.tidy(self._inbox.layout, self._clock.now_us() / 1e6)
        reserve.keep(self._inbox.layout)
