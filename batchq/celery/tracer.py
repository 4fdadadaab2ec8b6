"""Runs Celery's tracer, and reports how the task ended before the tracer stores or sends anything."""

from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from functools import wraps
from typing import Any

from celery import Task, states
from celery.app import trace
from celery.worker.request import Request


@dataclass(slots=True)
class _Run:
    task: Task
    on_end: Callable[[str, Any], None]
    on_replace: Callable[[Any], None]
    is_called: bool = False


_run: ContextVar[_Run | None] = ContextVar("batchq.celery.run", default=None)


class _Info(trace.TraceInfo):
    """The tracer creates one for each exception, and then acts on it."""

    def __init__(self, state: str, retval: object = None) -> None:
        super().__init__(state, retval)
        if (run := _run.get()) is not None:
            run.on_end(state, retval)


def prepare(task: Task) -> None:
    """Wrap what the tracer calls. Direct and eager calls of the task pass through."""
    if trace.task_has_custom(task, "__call__"):
        type(task).__call__ = _reporting_result(task, type(task).__call__)
    else:
        task.run = _reporting_result(task, task.run)
    replace = task.on_replace

    @wraps(replace)
    def on_replace(sig: Any) -> Any:
        if (run := _run.get()) is not None and run.task is task and not task.request.is_eager:
            run.on_replace(sig)
        return replace(sig)

    task.on_replace = on_replace
    task.__trace__ = None


def _reporting_result(task: Task, function: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        run = _run.get()
        if run is None or run.task is not task or run.is_called:
            return function(*args, **kwargs)
        run.is_called = True
        result = function(*args, **kwargs)
        run.on_end(states.SUCCESS, result)
        return result

    return call


def run_task(
    task: Task, request: Request, on_end: Callable[[str, Any], None], on_replace: Callable[[Any], None]
) -> tuple[Any, Any, Any, Any]:
    """Return the result, the error's `TraceInfo`, the run time and the result as text.

    `on_end` gets the state and the result or exception. It is called again if the tracer then meets an error.
    """
    context = request.request_dict
    context.update(request.message.payload[2] or {}, is_eager=False)
    token = _run.set(_Run(task, on_end, on_replace))
    try:
        traced: tuple[Any, Any, Any, Any] = trace.trace_task(
            task, request.id, request.args, request.kwargs, context, app=task.app, hostname=request.hostname, Info=_Info
        )
        return traced
    finally:
        _run.reset(token)
