"""Decides when a pool that was started with --burst, or whose `app.pool()` block is ending, has nothing left to do."""

from collections.abc import Callable, Generator, Iterator, Sequence
from typing import Literal

from batchq import log
from batchq.client.jobs import PAGE
from batchq.client.scan import Scan
from batchq.core.formats.states import State
from batchq.core.reporting.selection import host_of
from batchq.core.reporting.status import needs_deployment
from batchq.core.settings.config import Settings
from batchq.core.util.clock import monotonic, monotonic_ns, wall_ms
from batchq.job import Job
from batchq.master.application import AppDescription
from batchq.master.pool import Pool
from batchq.master.tasks.base import Access, Sliced, Task
from batchq.master.tasks.maintenance import Sweeper
from batchq.system import scoreboard
from batchq.system.identity import new_worker_id

#: "ready" does not wait for delayed jobs, and "soon" only for those that are due within SOON_MS.
BurstMode = Literal["all", "soon", "ready"]

#: Yields None between its store calls, and then whether a queue has work.
_Check = Iterator[bool | None]

CHECK_S = 0.05
#: A shorter wait is not logged.
LONG_WAIT_MS = 5_000
#: With an `unknown_grace` up to this, the pool waits until jobs that lack a handler or have unfit arguments are dead.
SHORT_GRACE_MS = 60_000
#: The pool waits for a suspended job, or in "soon" mode for any delayed job, only if it is due within this time.
SOON_MS = 60_000
#: How long a decision to wait for delayed jobs is reused, to avoid reading them in every check.
RECHECK_S = 1.0


class Burst(Sliced):
    """Calls `on_drained` when only paused or broken queues have jobs left, and tells it whether any is broken."""

    runs_while_stopping = False

    def __init__(
        self,
        mode: BurstMode,
        access: Access,
        pool: Pool,
        queues: Sequence[str],
        app: AppDescription,
        settings: Settings,
        sweeper: Sweeper,
        tasks: Sequence[Task],
        on_drained: Callable[[bool], None],
    ) -> None:
        super().__init__(CHECK_S)
        self._mode = mode
        self._access = access
        self._store = access.store
        self._pool = pool
        self._queues = queues
        self._app = app
        self._waits_for_unknown = settings.unknown_grace_ms <= SHORT_GRACE_MS
        self._host, self._started_ms = host_of(new_worker_id()), wall_ms(monotonic_ns())
        self._sweeper = sweeper
        self._tasks = tasks
        self._on_drained = on_drained
        self._recheck_at: dict[str, float] = {}
        self._logged = log.Throttle()
        #: Whether the last check skipped a queue that fails with an error.
        self.has_broken_queue = False

    def slices(self) -> Iterator[None]:
        before = self._progress()
        # A worker may be impossible to reap on a broken queue. Any jobs it holds on other queues count as active.
        if not all(dead.was_tried for dead in self._pool.unreaped):
            return
        # Workers boot even if there are no jobs, so that their hooks run and a failed boot is reported.
        if not before or any(state not in (scoreboard.IDLE, scoreboard.QUIET) for state, _ in before):
            return
        is_broken = False
        # Visitors come first: a workflow event is removed only after the jobs that follow from it are enqueued.
        for has_work in (self._has_events, self._has_jobs):
            for queue in self._queues:
                found = yield from self._attempt(has_work(queue), queue)
                if found or (found is None and self._access.error is None):
                    return
                is_broken |= found is None
                yield
        self.has_broken_queue = is_broken
        # A job that ran meanwhile may have added one to a queue that had already been checked.
        if self._progress() == before and not any(task.has_work() for task in self._tasks):
            self._on_drained(is_broken)

    def _attempt(self, check: _Check, queue: str) -> Generator[None, None, bool | None]:
        """Run a check in slices. Return its answer, or None if a slice failed."""
        while answer := self._access.attempt(lambda: [next(check)], queue):
            if answer[0] is not None:
                return answer[0]
            yield
        return None

    def _has_events(self, queue: str) -> _Check:
        yield self._sweeper.run_visitors(queue)

    def _progress(self) -> list[tuple[int, int]]:
        return [(child.slot.state, child.slot.claimed) for child in self._pool]

    def _has_jobs(self, queue: str) -> _Check:
        self._store.check_queue(queue)
        stats = self._store.stats(queue)
        counts = stats.counts
        if counts["active"] or (stats.dead_calls and self._app.has_dead_hooks):
            yield True
            return
        # A sweep may not have promoted the due jobs yet.
        if stats.paused or counts["pending"] or stats.due:
            yield not stats.paused
            return
        if stats.halted and stats.blocked and self._logged.allows(("halted", queue)):
            why = "Jobs behind a dead job stay in the queue until it is requeued or purged. See `batchq groups`."
            log.event("warning", "sequence_halted", queue=queue, sequences=stats.halted, why=why)
        # Blocked jobs have no due time. They run only after another job of their sequence.
        delayed = counts["delayed"] - stats.blocked
        yield self._mode != "ready" and delayed > 0 and (yield from self._awaits_delayed(queue, delayed, counts))

    def _delayed_jobs(self, queue: str) -> Iterator[Job]:
        """Yield the delayed jobs of a queue.

        A `Listing` would read the jobs a second time, without a pause for the master's other tasks.
        """
        matches = Scan(self._store, [queue], [State.DELAYED]).matches(decode=True, page_size=PAGE)
        return (one.job for one in matches if one.job)

    def _awaits_delayed(self, queue: str, count: int, counts: dict[str, int]) -> Generator[None, None, bool]:
        """Return False if each of the queue's `count` delayed jobs is due too late, or cannot run here."""
        if monotonic() < self._recheck_at.get(queue, 0):
            return True
        unknown: list[str] = []
        suspended, soon_ms = 0, self._store.now_ms() + SOON_MS
        for n, job in enumerate(self._delayed_jobs(queue), 1):
            if n % PAGE == 0:
                yield
            if job.blocked:
                continue
            if job.waits_indefinitely or (self._mode == "soon" and job.since_ms > soon_ms):
                # Jobs are listed by their due times, so the rest need not be read unless some have moved.
                if self._store.stats(queue).counts != counts:
                    return True
                suspended = count - len(unknown)
                break
            if job.waits_for is not None and job.since_ms > soon_ms:
                suspended += 1
                continue
            if not self._cannot_run(job):
                self._recheck_at[queue] = monotonic() + RECHECK_S
                due_in_ms = job.since_ms - self._store.now_ms()
                if due_in_ms >= LONG_WAIT_MS and self._logged.allows(("waiting", queue)):
                    self._log_waiting(queue, count, due_in_ms)
                return True
            unknown.append(job.job)
        if len(unknown) + suspended != count:
            # Jobs moved since they were counted.
            return True
        self._log_jobs_left(queue, suspended, unknown)
        return False

    def _log_jobs_left(self, queue: str, suspended: int, unknown: list[str]) -> None:
        """Log the delayed jobs that stay in the queue. `unknown` has the handler of each job that cannot run here."""
        if suspended and self._logged.allows(("suspended", queue)):
            why = "These jobs are due later or wait for a signal. They stay in the queue."
            log.event("info", "burst_suspended", queue=queue, jobs=suspended, why=why)
        if unknown and self._logged.allows(("skipped", queue)):
            why = "This app has no handler for these jobs, or one that does not fit them. They stay in the queue."
            handlers = ",".join(sorted(set(unknown))[:10])
            log.event("warning", "burst_skipped", queue=queue, jobs=len(unknown), handlers=handlers, why=why)

    def _cannot_run(self, job: Job) -> bool:
        """Whether a delayed job needs other code, and will not die soon for the lack of it."""
        cause = needs_deployment(job)
        if self._waits_for_unknown and cause != "changed_steps":
            return False
        if job.job not in self._app.handlers:
            return True
        # A job that was parked earlier, or on another host, may fit this pool's code.
        error = job.errors[0] if cause else {}
        return host_of(error.get("worker", "")) == self._host and error.get("at_ms", 0) >= self._started_ms

    def _log_waiting(self, queue: str, jobs: int, next_in_ms: int) -> None:
        if self._mode == "soon":
            why = "Waiting for delayed jobs. Use app.pool(wait=False) to leave without them."
            log.event("warning", "burst_waiting", queue=queue, jobs=jobs, next_in_ms=next_in_ms, why=why)
        else:
            why = "Waiting for delayed jobs. Use --burst=ready to exit without them."
            log.event("info", "burst_waiting", queue=queue, jobs=jobs, next_in_ms=next_in_ms, why=why)
