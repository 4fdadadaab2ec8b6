"""Work that waits in memory for the end of a database transaction, and what its caller can know meanwhile."""

import os
import warnings
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from itertools import chain, compress
from typing import Any

from batchq.client import uncommitted, unsent_jobs
from batchq.client.producer import Producer, SendResult, current_batch
from batchq.client.refs import Enqueued, JobRef
from batchq.client.unsent_jobs import Release, WaitingJob
from batchq.core.handlers.options import JobOptions
from batchq.errors import QueueFull, StoreError
from batchq.job import IdempotencyKey, NewJob


class Deferred:
    """A transaction keeps its work alive. Work that is freed while it waits has therefore been discarded."""

    is_waiting = False
    #: The line that a warning of its loss names. It has none if the caller has asked that a rollback discards it.
    _site: uncommitted.CallSite | None = None
    release: Release | None = None

    def __init__(self, subject: str) -> None:
        #: For messages, such as "a job of send_mail".
        self.subject = subject
        self._pid = os.getpid()

    def begin_wait(self, site: uncommitted.CallSite | None = None, release: Release | None = None) -> None:
        self.is_waiting, self._site, self.release = True, site, release

    def end_wait(self) -> None:
        self.is_waiting = False

    def send(self) -> None:
        raise NotImplementedError

    def __del__(self) -> None:
        # A forked child frees only its copy.
        if self.is_waiting and self._site is not None and self._pid == os.getpid():
            uncommitted.report_discarded(self._site)


class DeferredAction(Deferred):
    """The submission of a workflow, or the closing of a batch."""

    def __init__(self, subject: str, action: Callable[[], object]) -> None:
        super().__init__(subject)
        self._action = action

    def send(self) -> None:
        self.end_wait()
        self._action()


@dataclass(eq=False, slots=True)
class Receipt:
    """The outcome of a deferred call. The caller's reference holds this, and not the call, which a rollback frees."""

    handler_name: str
    reader: Producer
    ids: list[str]
    created: list[bool]
    has_key: bool
    has_given_id: bool
    spooled: bool = False
    is_waiting: bool = False
    release: Release | None = None
    #: Set if the jobs go through an outbox. It returns whether their row may still be there.
    is_in_outbox: Callable[[], bool] | None = None

    def known_ids(self) -> list[str]:
        if self.is_waiting and self.has_key:
            raise unsent_jobs.too_early(
                f"Another job may hold the unique key of {self.handler_name}, so its id is known"
            )
        return self.ids

    def known_created(self) -> list[bool]:
        if self.is_waiting and (self.has_key or self.has_given_id):
            raise unsent_jobs.too_early(f"Whether a job of {self.handler_name} is a duplicate is known")
        return self.created


class DeferredCall[R](Deferred):
    """Serialized jobs that one call of the store will carry: a single job, or a page of a bulk enqueue."""

    #: Whether the caller has asked for an outbox, in which the jobs wait while their queue is full.
    waits_in_outbox = False

    def __init__(
        self,
        producer: Producer,
        name: str,
        queue: str,
        jobs: list[NewJob],
        options: JobOptions,
        around: Callable[[], AbstractContextManager[None]],
        *,
        keeps: bool | None,
        shows_ids: bool = True,
    ) -> None:
        """`around` enters the `around_enqueue` hooks. `shows_ids` is whether the caller may learn the jobs' ids."""
        super().__init__(f"a job of {name}" if len(jobs) == 1 else f"{len(jobs)} jobs of {name}")
        self.producer, self.name, self.queue, self.jobs, self.around = producer, name, queue, jobs, around
        self.when_full = producer.settings.when_full if options.when_full is None else options.when_full
        self.batch = batch if (batch := current_batch.get()) and batch.producer is producer else None
        has_key = options.policy is not None and bool(options.policy.unique)
        ids = [job.id for job in jobs]
        self.receipt = Receipt(name, producer.reader, ids, [False] * len(jobs), has_key, jobs[0].given)
        self._keeps, self._shows_ids = keeps, shows_ids
        self._registered: list[WaitingJob] = []
        #: The positions of `jobs` in the receipt. Cancelled jobs are left out.
        self._positions: Sequence[int] = range(len(jobs))

    @property
    def ref(self) -> JobRef[R]:
        """A reference to the first job."""
        return _DeferredRef(self.receipt, self.queue, keeps=self._keeps)

    def begin_wait(self, site: uncommitted.CallSite | None = None, release: Release | None = None) -> None:
        """Raise now what the store would raise, because a job cannot be refused once its data is committed."""
        has_overflow = self.waits_in_outbox or self.when_full == "spool"
        if self.producer.settings.pending_limit(self.queue) and not has_overflow:
            self.producer.retry_while_full(self._check_room, self.when_full)
        self.join_batch()
        super().begin_wait(site, release)
        receipt = self.receipt
        receipt.is_waiting, receipt.release, receipt.created = True, release, [True] * len(self.jobs)
        if self._shows_ids:
            self._registered = [unsent_jobs.register(self.producer, one, self.queue, release) for one in receipt.ids]

    def _check_room(self) -> None:
        limit = self.producer.settings.pending_limit(self.queue)
        with suppress(StoreError):
            stats = self.producer.store.stats(self.queue)
            if stats.counts["pending"] + stats.blocked >= limit:
                raise QueueFull(f"Queue {self.queue} has reached its max_pending of {limit}.")

    def drop_cancelled(self) -> None:
        if any(one.is_cancelled for one in self._registered):
            is_wanted = [not one.is_cancelled for one in self._registered]
            self.jobs = list(compress(self.jobs, is_wanted))
            self._positions = list(compress(self._positions, is_wanted))
        self._registered = []

    def end_wait(self) -> None:
        super().end_wait()
        self.drop_cancelled()
        self.receipt.is_waiting = False
        self.receipt.created = [False] * len(self.receipt.ids)

    def __del__(self) -> None:
        super().__del__()
        if self.is_waiting:
            self.end_wait()

    def join_batch(self) -> str:
        """Return the id of the app's batch that was open at the call, or an empty string."""
        return "" if self.batch is None else self.batch.join(self.queue)

    def jobs_to_send(self) -> list[NewJob]:
        batch_id = self.join_batch()
        return [job._replace(batch=batch_id) for job in self.jobs] if batch_id else self.jobs

    def send(self, key: IdempotencyKey | None = None) -> None:
        self.end_wait()
        if not self.jobs:
            return
        try:
            with self.around():
                self.settle(self.producer.send_accepted(self.queue, self.jobs_to_send(), key, self.when_full))
        except StoreError as error:
            self.keep_batch_open(error)
            raise
        built_for, self.receipt.reader = self.receipt.reader, self.producer.reader
        if built_for is not self.producer and self.producer.temporary_reader is None:
            message = "The commit came after the end of `with app.pool()`, so this job went to the app's own store."
            warnings.warn(f"{message} Commit inside the block.", RuntimeWarning, stacklevel=2)

    def settle(self, result: SendResult) -> None:
        """Record the store's answer."""
        self.receipt.spooled = result.spooled
        if len(self.jobs) == len(self.receipt.ids):
            self.receipt.ids, self.receipt.created = result.ids, result.created
            return
        for position, job_id, created in zip(self._positions, result.ids, result.created, strict=True):
            self.receipt.ids[position], self.receipt.created[position] = job_id, created

    def leave_in_outbox(self, has_row: Callable[[], bool]) -> None:
        """Mark the jobs as accepted but not yet stored. `has_row` returns whether they may still be in the outbox."""
        self.settle(SendResult([job.id for job in self.jobs], [True] * len(self.jobs), spooled=True))
        self.receipt.is_in_outbox = has_row

    def keep_batch_open(self, error: StoreError) -> None:
        if self.batch is not None:
            self.batch.errors.append(error)


def send_all(work: Iterable[Deferred], send: Callable[[Any], object] = lambda one: one.send()) -> None:
    """Send each piece of work, and then raise the first error."""
    errors, total = [], 0
    for one in work:
        total += 1
        try:
            send(one)
        except Exception as error:  # noqa: BLE001 - raised below
            errors.append(error)
    if errors:
        # In an inline test, the exception can be that of a handler whose job was enqueued.
        errors[0].add_note(
            f"The transaction has ended, but {len(errors)} of {total} calls to enqueue raised an exception."
        )
        raise errors[0]


class _DeferredRef[R](JobRef[R]):
    """Its answers come from a receipt."""

    __slots__ = ("_receipt",)

    def __init__(self, receipt: Receipt, queue: str, *, keeps: bool | None) -> None:
        self._receipt, self.queue, self._keeps, self._has_queue = receipt, queue, keeps, True

    id = property(lambda self: self._receipt.known_ids()[0])
    created = property(lambda self: self._receipt.known_created()[0])
    spooled = property(lambda self: self._receipt.spooled)
    _producer = property(lambda self: self._receipt.reader)
    _is_in_outbox = property(lambda self: self._receipt.is_in_outbox)

    def __repr__(self) -> str:
        if self._receipt.is_waiting:
            return f"<JobRef of {self._receipt.handler_name}, which waits for its transaction>"
        return super().__repr__()

    def _waits_for_transaction(self) -> bool:
        return self._receipt.is_waiting

    def _send_early(self) -> None:
        unsent_jobs.send_early(self._receipt.release, f"A job of {self._receipt.handler_name} can give a result")


class EnqueuedLater(Enqueued):
    """The result of `enqueue_many` in a transaction. Its answers come from the receipts of its pages."""

    _receipts: Sequence[Receipt]
    _has_ids: bool

    def __init__(self, receipts: Sequence[Receipt], *, ids: bool) -> None:
        # The base class is frozen.
        vars(self).update(_receipts=receipts, _has_ids=ids)

    def __len__(self) -> int:
        return sum(len(one.ids) for one in self._receipts)

    def __repr__(self) -> str:
        if any(one.is_waiting for one in self._receipts):
            return f"<Enqueued of {len(self)} jobs, which wait for their transaction>"
        return repr(Enqueued(*self._fields()))

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Enqueued) and self._fields() == (other.created, other.known, other.spooled, other.ids)

    def _fields(self) -> tuple[int, int, int, tuple[str, ...] | None]:
        return self.created, self.known, self.spooled, self.ids

    def _all_ids(self) -> tuple[str, ...]:
        return tuple(chain.from_iterable(one.known_ids() for one in self._receipts))

    created = property(lambda self: sum(sum(one.known_created()) for one in self._receipts))
    known = property(lambda self: len(self) - self.created)
    spooled = property(lambda self: sum(len(one.ids) for one in self._receipts if one.spooled))
    ids = property(lambda self: self._all_ids() if self._has_ids else None)
