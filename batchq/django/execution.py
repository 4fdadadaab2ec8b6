"""Runs Django tasks as batchq handlers, and sends the `task_started` and `task_finished` signals."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from dataclasses import fields, replace
from typing import Any

from batchq.context import CurrentJob, current_job
from batchq.core.clock import SYSTEM
from batchq.django import app
from batchq.django.results import task_result
from batchq.django.tasks_api import base, normalize_json, signals
from batchq.errors import Dead, Snooze, StoreUnavailable
from batchq.job import Job
from batchq.lifecycle import State


def handler_for(task: Any) -> Callable[..., Any]:
    """Wrap a task. Signals are sent robustly, because a receiver's error must not fail or repeat the task."""
    sender = type(task.get_backend())

    def run(*args: Any, **kwargs: Any) -> Any:
        attempt = _Attempt(task, current_job())
        signals.task_started.send_robust(sender, task_result=attempt.result)
        stored = attempt.finish(task.func(*attempt.context, *args, **kwargs))
        signals.task_finished.send_robust(sender, task_result=attempt.result)
        return stored

    async def arun(*args: Any, **kwargs: Any) -> Any:
        current = current_job()
        attempt = await app.producer.arun(lambda: _Attempt(task, current))
        await signals.task_started.asend_robust(sender, task_result=attempt.result)
        stored = attempt.finish(await task.func(*attempt.context, *args, **kwargs))
        await signals.task_finished.asend_robust(sender, task_result=attempt.result)
        return stored

    return arun if inspect.iscoroutinefunction(task.func) else run


def as_enqueued(task: Any, job: Job, backend: str | None = None) -> Any:
    """Return the task with the job's queue and priority. `Task.using` would reject a queue that has left QUEUES."""
    changes = {"queue_name": job.queue, "priority": job.priority, "backend": backend or task.backend}
    copy = object.__new__(type(task))
    for field in fields(task):
        object.__setattr__(copy, field.name, changes.get(field.name, getattr(task, field.name)))
    return copy


class _Attempt:
    def __init__(self, task: Any, current: CurrentJob) -> None:
        try:
            job = app.get(current.id, current.queue)
        except StoreUnavailable:
            job = None
        if job is None:
            raise Snooze(1, "The task could not be read from the store.")
        self._task, self._job, self._started_ms = as_enqueued(task, job), job, current.started_ms
        self.result = task_result(self._task, job, self._started_ms)
        self.context = [base.TaskContext(task_result=self.result)] if task.takes_context else []

    def finish(self, value: object) -> dict[str, Any]:
        """Update `result`, and return what to store."""
        try:
            value = normalize_json(value)
        except (TypeError, ValueError) as error:
            raise Dead(f"The task's return value cannot be stored: {error}") from error
        stored = {
            "value": value,
            "started_ms": self._started_ms,
            "finished_ms": SYSTEM.now_us() // 1000,
            "worker": self._job.worker,
        }
        self.result = task_result(self._task, replace(self._job, state=State.COMPLETED, result=stored))
        return stored
