"""Keeps a job from starting before the Django transaction that enqueued it has committed.

The job is stored at once, with a delay that the commit ends. Whatever fails afterwards only makes it late.
"""

from __future__ import annotations

import operator
import sys
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from contextvars import ContextVar
from itertools import compress, groupby
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from batchq import log
from batchq.core.storage.chunks import chunked
from batchq.core.util.clock import monotonic
from batchq.errors import StoreError

if TYPE_CHECKING:
    from batchq.client.producer import Producer, SendResult
    from batchq.core.handlers.options import JobOptions
    from batchq.core.jobs.envelope import When
    from batchq.job import NewJob

T = TypeVar("T")

HOLD_S = 30
#: A job whose delay may have ended could be waiting for a retry, which a release must not shorten.
_MARGIN_S = 1
#: Each rollback to a savepoint begins a new hold. A wait releases only the latest ones.
_MAX_REMEMBERED = 100


class _Held(NamedTuple):
    producer: Producer
    queue: str
    ids: list[str]
    until: float


class _Hold:
    """The jobs that wait for the same transactions."""

    def __init__(self, transactions: list[object]) -> None:
        self._transactions = transactions
        self._held: deque[_Held] = deque()
        self._n_expired = 0

    def waits_for(self, transactions: list[object]) -> bool:
        return len(transactions) == len(self._transactions) and all(map(operator.is_, transactions, self._transactions))

    def add(self, held: _Held) -> None:
        self._forget_expired()
        self._held.append(held)

    def has(self, job_id: str) -> bool:
        return any(job_id in one.ids for one in self._held)

    def has_jobs(self) -> bool:
        self._forget_expired()
        return bool(self._held)

    def on_commit(self) -> None:
        self.release()
        if self._n_expired:
            why = (
                f"The transaction stayed open for {HOLD_S} s after enqueue(), so jobs may have run before its commit. "
                "In such a transaction, use enqueue_on_commit()."
            )
            log.event("warning", "commit_late", count=self._n_expired, why=why)

    def release(self) -> None:
        self._forget_expired()
        held, self._held = self._held, deque()
        with suppress(StoreError):
            for (producer, queue), parts in groupby(held, lambda one: (one.producer, one.queue)):
                # The condition is tested for each chunk, because releasing many jobs takes time.
                ids = (job_id for one in parts if one.until > monotonic() for job_id in one.ids)
                for chunk in chunked(ids, len):
                    producer.store.expedite(queue, chunk, suspended=False)

    def _forget_expired(self) -> None:
        now = monotonic()
        while self._held and self._held[0].until <= now:
            self._n_expired += len(self._held.popleft().ids)


#: Unlike a thread's variable, this follows a request through `sync_to_async` and `async_to_sync`.
_holds: ContextVar[tuple[_Hold, ...]] = ContextVar("batchq.holds", default=())


def is_needed(producer: Producer, queue: str, options: JobOptions, when: When = None) -> bool:
    """Whether a job that this thread enqueues now must wait for a commit."""
    return _is_in_transaction() and _can_hold(producer, queue, options, when)


async def is_needed_for_caller(producer: Producer, queue: str, options: JobOptions, when: When = None) -> bool:
    """The same for async code. If `async_to_sync` has started it, its queries run in that caller's transaction."""
    executors = getattr(getattr(sys.modules.get("asgiref.sync"), "AsyncToSync", None), "executors", None)
    if (executor := getattr(executors, "current", None)) is None:
        return False
    from batchq.integrations import django

    # Under any synchronous middleware, every async view has such a caller. Asking it would wait for the view's queries.
    if django.has_no_transaction(getattr(executor, "_work_thread", None)):
        return False
    if not _can_hold(producer, queue, options, when):
        return False
    try:
        return await in_callers_thread(_is_in_transaction)
    except RuntimeError:
        return False  # This task has outlived that call.


async def in_callers_thread(call: Callable[[], T]) -> T:
    from asgiref.sync import sync_to_async

    return await sync_to_async(call)()


def _is_in_transaction() -> bool:
    """Whether this thread has a transaction that can commit."""
    from batchq.integrations import django

    return not all(map(django.is_in_test_case, django.connections_in_transaction()))


def _can_hold(producer: Producer, queue: str, options: JobOptions, when: When) -> bool:
    """Whether the delay would change nothing else about a job, and the pools of other programs run it."""
    delay_ms, fire_ms = when or (options.delay_ms, options.fire_ms)
    if delay_ms > 0 or fire_ms is not None:
        return False
    if (policy := options.policy) is not None and (policy.is_debounced or policy.expires or policy.sequence):
        return False
    is_private = producer.harness is not None or producer.temporary_reader is not None
    return not is_private and not producer.settings.pending_limit(queue)


def send_one(producer: Producer, queue: str, job: NewJob, when_full: str | int | None) -> tuple[str, bool, bool]:
    """Like `Producer.send_one`, but the job is held."""
    built_at = monotonic()
    job_id, created, spooled = producer.send_one(queue, job._replace(delay_ms=HOLD_S * 1000), when_full)
    if created and not spooled:
        _release_on_commit(producer, queue, [job_id], built_at)
    return job_id, created, spooled


def send_many(
    producer: Producer, queue: str, jobs: Iterator[NewJob], when_full: str | int | None
) -> Iterator[tuple[list[NewJob], SendResult]]:
    """Like `Producer.send_many`, but the jobs are held."""
    built_at: deque[float] = deque()

    def delayed(job: NewJob) -> NewJob:
        built_at.append(monotonic())
        return job._replace(delay_ms=HOLD_S * 1000)

    for chunk, result in producer.send_many(queue, map(delayed, jobs), when_full):
        # A chunk's delays count from when it was complete, however slowly the iterable yields.
        *_, last = [built_at.popleft() for _ in chunk]
        if not result.spooled:
            _release_on_commit(producer, queue, list(compress(result.ids, result.created)), last)
        yield chunk, result


def _release_on_commit(producer: Producer, queue: str, ids: list[str], built_at: float) -> None:
    """End the jobs' delay at the commit. It began no earlier than `built_at`, by the monotonic clock."""
    from batchq.integrations import django

    # Django begins a new list of callbacks after each commit and each rollback, also one to a savepoint.
    transactions: list[object] = [one.run_on_commit for one in django.connections_in_transaction()]
    holds = _holds.get()
    is_new = not holds or not holds[-1].waits_for(transactions)
    hold = _Hold(transactions) if is_new else holds[-1]
    hold.add(_Held(producer, queue, ids, built_at + HOLD_S - _MARGIN_S))
    if is_new:
        _holds.set((*filter(_Hold.has_jobs, holds[-_MAX_REMEMBERED:]), hold))
        django.after_commit(hold.on_commit)


def release_for_wait(job_id: str | None = None) -> None:
    """Let the caller's held jobs start, because it cannot commit while it waits for one, or for a batch.

    All of them start, so that jobs whose results are read in turn still run at the same time.
    """
    holds = _holds.get()
    if job_id is None or any(hold.has(job_id) for hold in holds):
        for hold in holds:
            hold.release()
