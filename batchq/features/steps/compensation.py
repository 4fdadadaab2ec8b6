"""Lets the tasks of a cancelled job finish their compensations, however the handler waits for them.

The job ends only after its tasks, and is dead if one of them was cut short. That rule uses only asyncio's public
interface. To keep it from applying, the job's own tasks ignore each other's `cancel`, and a `gather` or `asyncio.wait`
of them raises when they have all ended. Both replace methods of single objects, until the attempt ends.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from typing import Any

from batchq.core.attempt import Prepared
from batchq.features.steps.saving import CannotContinue
from batchq.features.steps.tasks import Task, awaited_by, describe_task
from batchq.worker.classify import ends_as_cancelled

#: The compensation and the task that this code belongs to. The tasks and timers that it starts inherit them.
_owner: ContextVar[tuple[Compensation | None, object]] = ContextVar("batchq.compensation", default=(None, None))


class Compensation:
    def __init__(self, job: Prepared) -> None:
        self._job = job
        #: The job's tasks when it was cancelled, and those of them that were in a wait.
        self.tasks: set[Task] = set()
        self.waiters: set[Task] = set()
        #: The tasks that another has tried to cancel.
        self._ignored: set[Task] = set()

    def begin(self, tasks: set[Task], abandoned: set[Task]) -> None:
        self.tasks = (tasks - abandoned) | self.waiters
        for task in self.tasks:
            task.cancel = partial(self._cancel, task, task.cancel)  # type: ignore[method-assign]
        for task in tasks:
            join: Any = getattr(task, "_fut_waiter", None)
            if joined := [future for future in awaited_by(task) if future not in (None, join)]:
                self._delay_join(join, joined)

    def end(self) -> None:
        for task in self.tasks:
            del task.cancel
        # An interrupted join may raise the JobCancelled of a task that had finished.
        if (reason := self._cancel_reason()) is not None:
            self._job.scratch.end(reason)

    def enter(self) -> None:
        """From here on, the current task compensates."""
        if not self.is_entered:
            _owner.set((self, asyncio.current_task()))

    @property
    def is_entered(self) -> bool:
        return _owner.get()[0] is self

    @property
    def is_interrupted(self) -> bool:
        """Whether the attempt has ended, or the worker is ending it."""
        return self._job.scratch.ended is not None or self._cancel_reason() is not None

    def check_finished(self) -> None:
        """Keep the JobCancelled of one task from hiding that another has not finished its compensation."""
        for task in sorted(self.tasks - {asyncio.current_task()}, key=asyncio.Task.get_name):
            if not task.done() or (task.cancelled() and task in self.waiters):
                raise CannotContinue(
                    f"{describe_task(task)} has not finished its compensation, because it was cancelled or abandoned. "
                    "Do its work in steps, and requeue the job."
                )
            if (error := _error_of(task)) is not None and not ends_as_cancelled(error):
                raise error

    def _cancel_reason(self) -> BaseException | None:
        return None if (reason := self._job.scratch.cancel_reason) is None else reason()

    def _cancel(self, task: Task, cancel: Callable[[object], bool], msg: object = None) -> bool:
        """Only the worker and a task's own code, such as a timeout in its step, can cancel it."""
        if self.is_interrupted:
            # A TaskGroup cancels its tasks only once.
            ignored, self._ignored = self._ignored - {task}, set()
            for other in ignored:
                other.cancel()
        elif _owner.get() != (self, task):
            self._ignored.add(task)
            return not task.done()
        return cancel(msg)

    def _delay_join(self, join: Any, joined: list[Any]) -> None:
        """The handler may close what the tasks share, or take an error for a result. A failure is raised first."""
        unfinished, set_exception = self.tasks.intersection(joined), join.set_exception
        outcomes: list[Callable[[], None]] = []

        def end_if_ready() -> None:
            if join.done() or (unfinished and not self.is_interrupted):
                return
            if errors := [error for one in joined if (error := _error_of(one)) is not None]:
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
        for task in unfinished:
            task.add_done_callback(on_done)


def _error_of(task: Task) -> BaseException | None:
    return task.exception() if task.done() and not task.cancelled() else None
