"""One call of a handler in the sync worker, and the signal that can interrupt it."""

import os
import threading
import time
from collections.abc import Callable, Sequence
from types import FrameType

from batchq import context
from batchq.core.handlers.registry import Registry
from batchq.core.jobs.attempt import Prepared, is_exclusive
from batchq.errors import JobCancelled, JobTimeout
from batchq.job import Completed, Outcome
from batchq.system import scoreboard
from batchq.system.scoreboard import Slot
from batchq.system.threads import working_threads
from batchq.worker.base import enforce_timeout, error_of, is_ended_by_handler
from batchq.worker.batch_calls import BatchCall
from batchq.worker.batch_runner import BatchRunner
from batchq.worker.caller import Interrupted
from batchq.worker.departure import Departure
from batchq.worker.recycle import Recycling
from batchq.worker.runner import Runner

#: A handler is not interrupted inside the code in these directories, which holds locks and connections.
_STORES = tuple(os.path.join(os.path.dirname(os.path.dirname(__file__)), name, "") for name in ("spool", "stores"))
_RUNNERS = (Runner.call.__code__.co_filename, BatchRunner.call_batch.__code__.co_filename)
#: The interval between checks for the threads of an interrupted job.
THREAD_CHECK_S = 0.02


class Attempts:
    """Only the main thread and its signal handler change this object, so it takes no lock."""

    def __init__(
        self,
        registry: Registry,
        runner: Runner,
        slot: Slot,
        departure: Departure,
        recycling: Recycling,
        exit_if_unusable: Callable[[], None],
    ) -> None:
        self._registry = registry
        self._runner = runner
        self._slot = slot
        self._departure = departure
        self._recycling = recycling
        self._exit_if_unusable = exit_if_unusable
        #: The number of the run whose user code may be interrupted; 0: none.
        self.open_run = 0
        #: The run that received an interrupt request before its handler started.
        self._early_run = 0
        #: The interrupt request for the current run.
        self.request = scoreboard.NOTHING
        #: Whether the last interrupt only cancelled a task at an `await`, instead of being raised in running code.
        self._has_cancelled_task = False
        #: The jobs of the current run.
        self.group: Sequence[Prepared] = ()
        #: When the current run started, on the monotonic clock.
        self._since_ns = 0
        #: Whether the current run has only a part of a bisected list.
        self._is_part = False
        #: The threads that existed before the current jobs were claimed.
        self._earlier_threads: list[threading.Thread] = []

    def remember_threads(self) -> None:
        """Call this after a claim, so that an interrupted job waits only for threads that started later."""
        self._earlier_threads = threading.enumerate()

    def run(
        self, group: Sequence[Prepared], since_ns: int, batch: BatchCall | None = None, *, is_part: bool = False
    ) -> list[Outcome]:
        """Make one handler call, and record its start and end on the scoreboard."""
        self.request = scoreboard.NOTHING
        self.group = group
        self._since_ns = since_ns
        self._is_part = is_part
        outcomes = self._call_handler(group, batch)
        self._exit_if_unusable()
        if self.request != scoreboard.NOTHING:
            return self._end_interrupted_run(group, outcomes, batch)
        self._end_run(outcomes)
        return outcomes

    def _call_handler(self, group: Sequence[Prepared], batch: BatchCall | None) -> list[Outcome]:
        """Call the handler of one job or of a batch.

        An interrupt can be raised only between `_enter` and the end of this method.
        """
        try:
            try:
                if batch is None:
                    return [self._runner.call(group[0], self._enter)]
                return self._runner.batches.call_batch(batch, self._enter)
            finally:
                self.open_run = 0
                context.pending_interrupt = None
        except (JobTimeout, JobCancelled, Interrupted) as late:
            # The interrupt arrived just after the handler returned.
            return [self._runner.builder.outcome_of(job, late) for job in group]

    def _enter(self) -> None:
        """Called just before the handler. From here on, a crash counts as an attempt."""
        ready = self.group[0]
        self.open_run = number = self._slot.begin(
            ready.claim,
            ready.spec.name,
            self._since_ns,
            ready.timeout_ms,
            whole=len(self.group) > 1 or ready.pack is not None,
            is_part=self._is_part,
        )
        if self._early_run == number:
            self._interrupt()

    def _end_run(self, outcomes: Sequence[Outcome]) -> None:
        self._slot.end()
        self.group = ()
        if reason := self._recycling.after_job(has_completed=type(outcomes[0]) is Completed):
            self._departure.leave(reason)

    def _end_interrupted_run(
        self, group: Sequence[Prepared], outcomes: list[Outcome], batch: BatchCall | None
    ) -> list[Outcome]:
        self._clean_up_after_interrupt(group, outcomes, batch)
        self._end_run(outcomes)
        if batch is not None and self._departure.must_exit:
            self._restore_timeout(batch, outcomes)
        ends = zip(group, outcomes, strict=True)
        place = self._slot.last_seen(self._slot.heard)
        return [enforce_timeout(self._runner, self.request, job, outcome, place) for job, outcome in ends]

    def _clean_up_after_interrupt(
        self, group: Sequence[Prepared], outcomes: Sequence[Outcome], batch: BatchCall | None
    ) -> None:
        """Keep the state, the subprocesses and the threads of an interrupted attempt from affecting later attempts."""
        ends = zip(group, outcomes, strict=True)
        unfinished = [job for job, outcome in ends if not is_ended_by_handler(self.request, job, outcome)]
        # A batch handler may have marked all its jobs before its timeout.
        has_escaped = bool(unfinished) or (batch is not None and isinstance(batch.error, JobTimeout))
        if has_escaped and not self._has_cancelled_task:
            self._departure.after_stopped_code()
        if unfinished and self._departure.check_programs(self.request, self._since_ns):
            self._departure.end_programs()
        if any(is_exclusive(job, self._registry) for job in unfinished):
            # The run is still on the scoreboard, so the master kills this worker after the grace period.
            while working_threads(self._earlier_threads):
                time.sleep(THREAD_CHECK_S)
        self._departure.check_threads(self.request)

    def _restore_timeout(self, batch: BatchCall, outcomes: list[Outcome]) -> None:
        """Do not bisect an error that has replaced a timeout. An exiting worker would only release both halves."""
        timeout = error_of(self.request, batch.jobs[0].timeout_ms)
        undecided = batch.to_bisect()
        if not isinstance(timeout, JobTimeout) or len(undecided) < 2:
            return
        batch.error = timeout
        # `PackRunner` makes the outcomes of a pack's rows from that error.
        if batch.jobs[0].pack is None:
            for index in undecided:
                outcomes[index] = self._runner.builder.outcome_of(batch.jobs[index], timeout)

    def obey(self, frame: FrameType | None) -> None:
        """Handle ORDER_SIGNAL by raising the requested exception, but only in user code."""
        if is_inside_store(frame):
            # Defer until the handler's next store call, or until the master repeats the signal.
            context.pending_interrupt = self._interrupt_deferred
        else:
            self._interrupt()

    def _interrupt_deferred(self) -> None:
        if threading.current_thread() is threading.main_thread():
            context.pending_interrupt = None
            self._interrupt()

    def _interrupt(self) -> None:
        run, order = self._slot.order()
        if run == 0 or run != self.open_run:
            # The run is on the scoreboard but its handler has not started. `_enter` checks for this.
            self._early_run = run
            return
        # A repeated signal is handled inside any call, so none may come between the check and this line.
        self.open_run, self.request = 0, order
        self._slot.acknowledge_interrupt(run)
        if (error := error_of(order, self.group[0].timeout_ms)) is not None:
            if order == scoreboard.INTERRUPT:
                self.group[0].scratch.is_interrupted = True
            self._has_cancelled_task = False
            self._runner.caller.interrupt(error)
            self._has_cancelled_task = True


def is_inside_store(frame: FrameType | None) -> bool:
    """Whether the signal arrived during a store call made by a handler."""
    while frame is not None:
        file = frame.f_code.co_filename
        if file.startswith(_STORES):
            return True
        if file in _RUNNERS:
            return False
        frame = frame.f_back
    return False
