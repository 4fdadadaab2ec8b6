"""Runs Django tasks as batchq handlers, and sends the `task_started` and `task_finished` signals."""

import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import fields, replace
from typing import Any

from batchq.context import CurrentJob, current_job
from batchq.core.formats.payload import pack
from batchq.core.formats.states import State
from batchq.core.util.clock import SYSTEM
from batchq.django import app, metadata
from batchq.django.results import task_result
from batchq.django.tasks_api import base, normalize_json, signals
from batchq.errors import BadResult, Dead, Snooze, StoreUnavailable
from batchq.job import Job

#: The exceptions of last attempts, by job id, until the store has confirmed the failure.
_exceptions: dict[str, BaseException] = {}
_MAX_EXCEPTIONS = 100


class TaskFailed(Exception):
    """Stands in for an exception that this process does not have, as after a crash. Its text is the stored error."""


def take_exception(job_id: str) -> BaseException | None:
    return _exceptions.pop(job_id, None)


@contextmanager
def _keeping_exception(job: CurrentJob) -> Iterator[None]:
    try:
        yield
    except (Exception, SystemExit) as error:
        if job.attempt >= job.max_attempts or isinstance(error, Dead | BadResult):
            for oldest in list(_exceptions)[: 1 - _MAX_EXCEPTIONS]:
                _exceptions.pop(oldest, None)
            _exceptions[job.id] = (error.__cause__ or error) if isinstance(error, BadResult) else error
        raise


def handler_for(task: Any) -> Callable[..., Any]:
    """Wrap a task. Signals are sent robustly, because a receiver's error must not fail or repeat the task."""
    sender = type(task.get_backend())

    def run(*args: Any, **kwargs: Any) -> Any:
        current = current_job()
        attempt = _Attempt(task, current)
        signals.task_started.send_robust(sender, task_result=attempt.result)
        with _keeping_exception(current):
            stored = attempt.finish(task.func(*attempt.context, *args, **kwargs))
        signals.task_finished.send_robust(sender, task_result=attempt.result)
        return stored

    async def arun(*args: Any, **kwargs: Any) -> Any:
        current = current_job()
        attempt = await app.producer.arun(lambda: _Attempt(task, current))
        await signals.task_started.asend_robust(sender, task_result=attempt.result)
        with _keeping_exception(current):
            stored = attempt.finish(await task.func(*attempt.context, *args, **kwargs))
        await signals.task_finished.asend_robust(sender, task_result=attempt.result)
        return stored

    return arun if inspect.iscoroutinefunction(task.func) else run


def as_enqueued(task: Any, job: Job, backend: str | None = None) -> Any:
    """Return the task with the job's own options. `Task.using` would reject a queue that has left QUEUES."""
    changes: dict[str, Any] = {"queue_name": job.queue, "priority": job.priority, "backend": backend or task.backend}
    changes["run_after"] = metadata.run_after(job)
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
        self._keeps_result = (app.registry.get(job.job).keep_ms if job.keep_ms is None else job.keep_ms) != 0
        self.context = [base.TaskContext(task_result=self.result)] if task.takes_context else []

    def finish(self, value: object) -> dict[str, Any]:
        """Update `result`, and return what to store."""
        stored = {"started_ms": self._started_ms, "finished_ms": SYSTEM.now_us() // 1000, "worker": self._job.worker}
        try:
            stored["value"] = normalize_json(value)
            # Check now, so that `task_finished` does not announce a success that then cannot be stored.
            if self._keeps_result and (size := len(pack(stored, "result"))) > app.settings.result_max_bytes:
                raise ValueError(f"The task's result has {size} bytes, which is more than result_max.")
        except (TypeError, ValueError) as error:
            raise BadResult from error
        self.result = task_result(self._task, replace(self._job, state=State.COMPLETED, result=stored))
        return stored
