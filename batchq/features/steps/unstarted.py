"""Keeps a cancelled job from starting the tasks that are still queued at a semaphore or a lock.

The compensations release the semaphore, so each of these tasks would otherwise run its steps up to its first wait. A
task is held at its first step and not cancelled there, because a TaskGroup would take a cancelled task for a success.
"""

import asyncio
from collections.abc import Iterable
from typing import Any

from batchq import log
from batchq.context import job_in
from batchq.core.jobs.attempt import Prepared
from batchq.features.steps.tasks import Task, add_with_parents, awaited_by, awaited_lock

#: How often a held task checks whether a compensation needs its lock.
CHECK_S = 0.1


class UnstartedTasks:
    def __init__(self, job: Prepared) -> None:
        self._job = job
        #: The tasks that have made a call, and those that were waiting for them.
        self._started: set[object] = set()
        #: For each unstarted task, a future that ends when it may start, or is cancelled when it must stop.
        self._permits: dict[Task, asyncio.Future[None]] = {}
        self._held: list[Task] = []
        self._locks: set[object] = set()
        #: What the handler was waiting for at the cancellation.
        self._join: asyncio.Future[Any] | None = None

    def __contains__(self, task: object) -> bool:
        return task in self._permits

    def note_call(self, caller: object) -> None:
        add_with_parents(self._started, caller)

    def forget_calls(self, tasks: Iterable[Task]) -> None:
        self._started.difference_update(tasks)

    def find(self, blocked: Iterable[Task]) -> set[object]:
        """Note the unstarted ones among these tasks. Return them, and their parents that have not started either."""
        self._started.add(handler := self._job.scratch.handler_task)
        self._join = self._join or getattr(handler, "_fut_waiter", None)
        found: set[object] = set()
        for task in blocked:
            if task not in self._started and (lock := awaited_lock(task)) is not None:
                self._permits[task] = task.get_loop().create_future()
                self._locks.add(lock)
                add_with_parents(found, task)
        return found - self._started

    async def hold(self, task: Task) -> None:
        permit = self._permits[task]
        self._held.append(task)
        try:
            while not permit.done():
                await asyncio.wait([permit], timeout=CHECK_S)
                if task is self._held[0]:
                    self.free_needed_locks()
            permit.result()
        finally:
            self._held.remove(task)

    def release(self, task: Task) -> None:
        if (permit := self._permits.pop(task, None)) is not None and not permit.done():
            permit.set_result(None)

    def release_all(self) -> bool:
        """Return whether a task was being held."""
        was_holding = self._is_holding
        for task in [*self._permits]:
            self.release(task)
        return was_holding

    def release_awaited(self) -> bool:
        awaited = [*filter(self._is_awaited, self._permits)] if self._is_holding else []
        for task in awaited:
            self.release(task)
        return bool(awaited)

    def free_needed_locks(self) -> bool:
        """If a compensation is queued behind the tasks, start those that the job waits for, and stop the others."""
        if not self._is_holding:
            return False
        of_job = (task for task in asyncio.all_tasks() if job_in(task.get_context()) is self._job)
        others = (task for task in of_job if task not in self)
        locks = {*map(awaited_lock, others)} - {None}
        # A held task may also own a lock that it was not queued at.
        if not (locks & self._locks if self._is_in_first_join else locks):
            return False
        return self.release_awaited() or (self.release_all() if self._is_in_first_join else self._stop_all())

    def unblock_handler(self) -> bool:
        """Call this when nothing else can go on. Some joins, such as `as_completed`, do not show their tasks."""
        if not self._is_holding or (handler := self._job.scratch.handler_task) is None:
            return False
        return self.release_all() if self._is_in_first_join or not awaited_by(handler) else self._stop_all()

    def end(self) -> None:
        if self._permits and self._job.scratch.ended is None:
            why = f"{len(self._permits)} tasks were still queued at a lock, and have ended without a compensation."
            log.event("warning", "task_abandoned", queue=self._job.claim.queue, job=self._job.claim.id, why=why)
        self.release_all()

    def _stop_all(self) -> bool:
        for permit in self._permits.values():
            permit.cancel()
        return True

    @property
    def _is_in_first_join(self) -> bool:
        return self._join is not None and not self._join.done()

    @property
    def _is_holding(self) -> bool:
        return any(task in self and not self._permits[task].done() for task in self._held)

    def _is_awaited(self, task: Task) -> bool:
        parents: set[object] = set()
        add_with_parents(parents, task)
        return not parents.isdisjoint(self._started)
