"""Lets the tasks of a cancelled job finish their compensations, however the handler waits for them.

The job ends only after its tasks, and is dead if one of them was cut short. To keep that from happening, the tasks
ignore each other's `cancel`, and a `gather` or `asyncio.wait` of them raises when they have all ended. Both replace
methods of single objects. This concerns only the tasks that make calls and those that wait for them, because a job may
also have started a task that other jobs share.

A task that is *blocked* at the cancellation, for example by a semaphore, gets it at its next wait.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import Context, ContextVar, copy_context
from functools import partial
from typing import Any

from batchq.context import job_in
from batchq.core.attempt import Prepared
from batchq.errors import Yielded
from batchq.features.steps.saving import CannotContinue
from batchq.features.steps.tasks import Task, awaited_by, context_of, describe_task, joiners_of
from batchq.worker.classify import ends_as_cancelled

#: The compensation and the task that this code belongs to. The tasks and timers that it starts inherit them.
_owner: ContextVar[tuple[Compensation | None, object]] = ContextVar("batchq.compensation", default=(None, None))
#: The blocked task that runs this code, or has started the task that does.
_blocked_task: ContextVar[Task | None] = ContextVar("batchq.blocked_task", default=None)


class Compensation:
    def __init__(self, job: Prepared, until_stuck: Callable[[], Awaitable[None]]) -> None:
        self._job, self._until_stuck = job, until_stuck
        #: The tasks that take part, and those of them whose wait was cancelled.
        self.tasks: set[Task] = set()
        self.waiters: set[Task] = set()
        #: By task, the futures that it was waiting for at the cancellation.
        self._awaited: dict[Task, list[Any]] = {}
        #: The blocked tasks in which no wait has raised the cancellation yet.
        self._blocked: set[Task] = set()
        #: The tasks that another has tried to cancel, and for each delayed join, the function that ends it.
        self._ignored: set[Task] = set()
        self._joins: list[Callable[[], None]] = []
        self._watchdog: Task | None = None
        self._is_stuck = self._has_ended = False

    def begin(self, tasks: set[Task], callers: set[object], abandoned: set[Task]) -> None:
        self._awaited = {task: [one for one in awaited_by(task) if one is not None] for task in tasks}
        self._blocked = (tasks & abandoned) - self.waiters
        for task in {*self.waiters, *tasks.intersection(callers), *joiners_of(callers, tasks)}:
            self._add(task)
        for task in self._blocked:
            task.get_loop().call_soon(_blocked_task.set, task, context=context_of(task))
        for task, futures in self._awaited.items():
            join: Any = getattr(task, "_fut_waiter", None)
            if futures and join not in futures and (task in self.tasks or task is self._job.scratch.handler_task):
                self._delay_join(join, futures)

    def note_handler_ended(self) -> None:
        """A TaskGroup also cancels the task that runs it, and that must not take effect later."""
        self._ignored -= {asyncio.current_task()}

    def end(self) -> None:
        self._has_ended = True
        if self._watchdog is not None:
            self._watchdog.cancel()
        for task in self.tasks:
            del task.cancel
        # An interrupted join may raise the JobCancelled of a task that had finished.
        if (reason := self._cancel_reason()) is not None:
            self._job.scratch.end(reason)

    def enter(self) -> None:
        """From here on, the current task compensates."""
        if not self.is_entered:
            _owner.set((self, asyncio.current_task()))

    def add_waiter(self, task: Task) -> None:
        """Call this in a task whose wait is cancelled."""
        self.waiters.add(task)
        self._blocked.discard(_blocked_task.get())
        self.enter()
        if self.tasks:
            self._add(task)

    def unblock(self) -> Task | None:
        """If a task that was blocked is making a call, return it. From here on, it takes part."""
        if (task := _blocked_task.get()) is None or task not in self._awaited:
            return None
        if self._has_ended:
            raise asyncio.CancelledError
        self._add(task)
        return task

    @property
    def cancels_next_wait(self) -> bool:
        return (task := _blocked_task.get()) in self._blocked and not self._was_reached(task)

    @property
    def has_blocked_tasks(self) -> bool:
        return bool(self._blocked)

    @property
    def is_entered(self) -> bool:
        return _owner.get()[0] is self

    @property
    def is_interrupted(self) -> bool:
        """Whether the attempt has ended, or the worker is ending it."""
        return self._job.scratch.ended is not None or self._cancel_reason() is not None

    def check_finished(self, callers: set[object]) -> None:
        """Keep the JobCancelled of one task from hiding that another has not finished its compensation."""
        for task in sorted(self.tasks - {asyncio.current_task()}, key=asyncio.Task.get_name):
            if (not task.done() or task.cancelled()) and (task in callers or self._was_reached(task)):
                raise CannotContinue(
                    f"{describe_task(task)} has not finished its compensation, because it was cancelled or abandoned. "
                    "Do its work in steps and let it return, and then requeue the job."
                )
            if (error := _error_of(task)) is not None and not ends_as_cancelled(error):
                raise error

    def _was_reached(self, task: Task) -> bool:
        """Whether a future that the task was waiting for has raised the cancellation, as that of `shield` does."""
        errors = map(_error_of, self._awaited.get(task, ()))
        return any(error is not None and ends_as_cancelled(error) for error in errors)

    def _cancel_reason(self) -> BaseException | None:
        return None if (reason := self._job.scratch.cancel_reason) is None else reason()

    def _add(self, task: Task) -> None:
        if task not in self.tasks:
            self.tasks.add(task)
            task.cancel = partial(self._cancel, task, task.cancel)  # type: ignore[method-assign]
        if task in self._blocked:
            self._start_watchdog()

    def _cancel(self, task: Task, cancel: Callable[[object], bool], msg: object = None) -> bool:
        """The job's other tasks cannot cancel it. Its own code can, such as a timeout in its step."""
        if self.is_interrupted:
            # A TaskGroup cancels its tasks only once.
            self._ignored.discard(task)
            self._cancel_ignored()
        elif job_in(copy_context()) is self._job and _owner.get() != (self, task) and not self._is_stuck:
            self._ignored.add(task)
            # A TaskGroup cancels from a callback, and gives its tasks any time to compensate.
            if asyncio.current_task() is not None:
                self._start_watchdog()
            return not task.done()
        return cancel(msg)

    def _cancel_ignored(self) -> None:
        ignored, self._ignored = self._ignored, set()
        for task in ignored:
            task.cancel()

    def _start_watchdog(self) -> None:
        # The empty context keeps it from being a task of the job.
        self._watchdog = self._watchdog or asyncio.create_task(self._give_up_when_stuck(), context=Context())

    async def _give_up_when_stuck(self) -> None:
        """A handler would otherwise wait forever for a task that ends only when it is cancelled."""
        with suppress(Exception, Yielded):
            await self._until_stuck()
            self._is_stuck = True
            for end_if_ready in self._joins:
                end_if_ready()
            self._cancel_ignored()

    def _delay_join(self, join: Any, joined: list[Any]) -> None:
        """The handler may close what the tasks share, or take an error for a result. A failure is raised first."""
        unfinished: set[Task] = set()
        outcomes: list[Callable[[], None]] = []
        set_exception = join.set_exception

        def end_if_ready() -> None:
            if not unfinished:
                # A blocked task may have been added since.
                for task in self.tasks.intersection(joined):
                    if not task.done():
                        unfinished.add(task)
                        task.add_done_callback(on_done)
            if join.done() or (unfinished and not self.is_interrupted and not self._is_stuck):
                return
            failed = ((one, error) for one in joined if (error := _error_of(one)) is not None)
            if errors := [error for one, error in failed if one in self.tasks or ends_as_cancelled(error)]:
                set_exception(min(errors, key=ends_as_cancelled))
            elif outcomes:
                outcomes[0]()

        def hold(method: Callable[[object], None], value: object) -> None:
            outcomes.append(partial(method, value))
            end_if_ready()

        def on_done(task: Task) -> None:
            unfinished.discard(task)
            end_if_ready()

        join.set_result, join.set_exception = partial(hold, join.set_result), partial(hold, set_exception)
        self._joins.append(end_if_ready)
        end_if_ready()


def _error_of(task: Task) -> BaseException | None:
    return task.exception() if task.done() and not task.cancelled() else None
