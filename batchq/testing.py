"""Test handlers, and code that enqueues jobs, with an in-memory store and a manual clock.

    @pytest.fixture
    def jobs():
        with app.testing() as harness:
            yield harness

    def test_second_try_delivers(jobs):
        ref = deliver.enqueue("http://...")
        jobs.run_pending()
        jobs.run_for(2)
        assert ref.status() is None

Handlers run in the calling thread through the workers' own code, but without time or memory limits.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from datetime import timedelta
from itertools import chain
from typing import NamedTuple, Protocol

from batchq.client.producer import current_batch
from batchq.coordinator.forwarder import forward
from batchq.core.attempt import Prepared
from batchq.core.clock import ManualClock
from batchq.core.config import Settings
from batchq.core.registry import Duration, Registry
from batchq.core.store import Limits, Store
from batchq.errors import BatchqError, milliseconds
from batchq.execution.batched import gather, run_batch
from batchq.execution.runner import Runner
from batchq.execution.session import Session
from batchq.job import Claim, Job, Outcome, Released
from batchq.lifecycle import Word
from batchq.stores.expiry import expire_overdue
from batchq.stores.memory import MemoryStore
from batchq.stores.scheduler import schedulers
from batchq.system.libraries.django import shared_connections

#: Longer than any test moves the clock.
_LEASE_MS = 10**13


class Application(Protocol):
    """The parts of an App that the harness uses."""

    registry: Registry
    worker_start_hooks: list[Callable[[], object]]
    worker_stop_hooks: list[Callable[[], object]]
    dead_hooks: list[Callable[[Job], object]]

    @property
    def settings(self) -> Settings: ...


class Ran(NamedTuple):
    """One attempt, and the store's result code for its outcome."""

    #: Completed, Retried, Buried, Snoozed or Released (batchq.job).
    outcome: Outcome
    word: Word

    @property
    def claim(self) -> Claim:
        return self.outcome.claim

    @property
    def id(self) -> str:
        return self.outcome.claim.id


class Harness:
    """Returned by `app.testing()`. Runs jobs on request, or as they are enqueued with `inline`."""

    def __init__(self, app: Application, *, inline: bool = False, schedules: bool = True) -> None:
        settings = app.settings
        self.app = app
        self.clock = ManualClock()
        self.store: Store = MemoryStore(
            limits=Limits(mark_ttl_ms=settings.mark_ttl_ms, remember_ms=settings.remember_ms), clock=self.clock
        )
        self._inline = inline
        # A handler that waits for another job's result runs it inside its own run, as a second worker.
        self._depth = 0
        self._started = False
        # Handlers share the test's database connection, which may be inside a transaction.
        self._runner = Runner(app.registry, settings, clock=self.clock, closes_connections=False)
        #: If true, every checkpoint ends its attempt, as it does while a pool stops.
        self.yield_at_checkpoints = False
        self._schedulers = schedulers(self.store, app.registry.schedules.values() if schedules else (), _LEASE_MS)
        self._enqueue_ticks()

    def run_pending(self, limit: int = 10_000) -> list[Ran]:
        """Run pending jobs, including those that they enqueue, until none is left.

        Raises BatchqError after `limit` attempts, in case jobs enqueue each other endlessly.
        """
        ran: list[Ran] = []
        self._enqueue_ticks()
        while some := self._run_next() or (self._run_next() if self._forward() else []):
            ran += some
            if len(ran) >= limit:
                raise BatchqError(
                    f"run_pending: still not done after {limit} attempts; do the jobs enqueue each other?"
                )
        return ran

    def advance(self, delay: Duration) -> list[Ran]:
        """Advance the clock by seconds or a timedelta. Due jobs become pending, and run only with `inline`."""
        if self._inline:
            return self.run_for(delay)
        self.clock.advance(_ms(delay))
        self._enqueue_ticks()
        for queue in self.store.queues():
            while self.store.promote(queue).moved:
                pass
        self._expire()
        self._forward()
        return []

    def run_for(self, delay: Duration) -> list[Ran]:
        """Advance the clock, running each retried, delayed, snoozed or scheduled job when it is due."""
        left_ms = float(_ms(delay))
        ran = self.run_pending()
        while (next_ms := self._next_in_ms()) is not None and next_ms <= left_ms:
            # Always advance, because the next job may be due in 0 ms.
            step = max(next_ms, 0.001)
            self.clock.advance(step)
            left_ms -= step
            ran += self.run_pending()
        self.clock.advance(max(0.0, left_ms))
        return ran + self.run_pending() if self._expire() else ran

    def sent(self) -> None:
        """Called by the app after each enqueue."""
        if self._inline and self._depth == 0:
            self.run_pending()

    def close(self) -> None:
        """Run the worker stop hooks, if any job has run."""
        if self._started:
            self._runner.call_hooks(self.app.worker_stop_hooks)
        self._runner.close()
        self.store.close()

    def _forward(self) -> bool:
        """Advance workflows and forward callbacks, as a master does. Return whether there was anything to do."""
        return sum(1 for queue in self.store.queues() for _ in forward(self.store, queue)) > 0

    def _expire(self) -> int:
        """End overdue jobs as a master would, and return how many there were."""
        session = Session(self.store, self._runner, (), _LEASE_MS, str, self.app.dead_hooks, strict=True)
        expired = 0
        for queue in self.store.queues():
            while overdue := self.store.promote(queue).overdue:
                expired += expire_overdue(self.store, queue, overdue, session.call_dead_hooks)
        return expired

    def _run_next(self) -> list[Ran]:
        """Make one handler call, which is several attempts for a batch handler."""
        worker, queues = f"testing-{self._depth}", self.store.queues()
        session = Session(
            self.store,
            self._runner,
            queues,
            _LEASE_MS,
            lambda: worker,
            self.app.dead_hooks,
            strict=True,
            is_stopping=lambda: self.yield_at_checkpoints,
        )
        session.register()
        for queue in queues:
            if ran := self._run_from(session, queue):
                return ran
        return []

    def _run_from(self, session: Session, queue: str) -> list[Ran]:
        prefetched: deque[Prepared] = deque()
        outcomes: list[Outcome] = []

        def claim(want: int, held: int) -> bool:
            claims = session.claim(queue, want, held + len(outcomes))
            if claims and not self._started:
                self._started = True
                self._runner.call_hooks(self.app.worker_start_hooks)
            jobs, ended = self._runner.prepare_all(claims)
            prefetched.extend(session.admit(queue, jobs))
            outcomes.extend(ended)
            return bool(claims)

        while not (prefetched or outcomes):
            if not claim(1, 0):
                return []
        if prefetched:
            # Do not linger: no jobs can arrive while the test waits.
            outcomes += self._call(gather(prefetched.popleft(), prefetched, claim, lambda seconds: False))
        words = session.acknowledge(queue, [*outcomes, *(Released(job.claim) for job in prefetched)])
        return list(map(Ran, outcomes, words))

    def _call(self, jobs: Sequence[Prepared]) -> list[Outcome]:
        self._depth += 1
        # Jobs that the handler enqueues must not join a batch that the test has open.
        token = current_batch.set(None)
        try:
            with shared_connections():
                if jobs[0].spec.batch:
                    return list(chain.from_iterable(run_batch(jobs, self._runner.call_batch)))
                return [self._runner.call(jobs[0])]
        finally:
            current_batch.reset(token)
            self._depth -= 1

    def _enqueue_ticks(self) -> list[int]:
        """Enqueue the scheduled runs that are due, and return the milliseconds until each queue's next one."""
        while not all(waits := [scheduler.run() for scheduler in self._schedulers]):
            pass
        return waits

    def _next_in_ms(self) -> float | None:
        nexts = [self.store.promote(queue).next_in_ms for queue in self.store.queues()]
        nexts += self._enqueue_ticks()
        return min((one for one in nexts if one is not None), default=None)


def _ms(delay: float | timedelta) -> int:
    return milliseconds(delay, "delay")
