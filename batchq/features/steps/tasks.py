"""Finds the asyncio tasks of a job, and what each waits for.

This reads private state of asyncio. If that changes, a task seems to be at work, so a suspension comes late and not
early.
"""

import asyncio
import gc
from collections.abc import Collection, Iterable, Iterator
from types import FrameType
from typing import Any

from batchq.context import job_in
from batchq.core.formats.steps import running_step
from batchq.core.jobs.attempt import Prepared
from batchq.worker.cpu import timed

Task = asyncio.Task[Any]

#: The coroutines of asyncio that wait for the tasks which their caller has started.
_JOINS = (
    "TaskGroup.__aexit__",
    "TaskGroup._aexit",
    "_AsCompletedIterator._wait_for_one",
)
#: These have the same names in asyncio and anyio.
_LOCKS = ("Semaphore.acquire", "Lock.acquire", "CapacityLimiter.acquire")


def tasks_of(job: Prepared) -> set[Task]:
    """Return the handler's task, and the tasks that it has started outside its steps."""
    contexts = ((task, task.get_context()) for task in asyncio.all_tasks())
    return {task for task, context in contexts if job_in(context) is job and not context.get(running_step)}


def describe_task(task: Task) -> str:
    return f"The task {task.get_name()!r} ({getattr(task.get_coro(), '__qualname__', '')})"


def awaited_by(task: Task) -> Collection[object]:
    """Return the unfinished futures that a task waits for. A task that is ready to run waits for None."""
    waiter = getattr(task, "_fut_waiter", None)
    if waiter is None or waiter.done():
        return [None]
    for frame in _frames_of(task.get_coro()):
        if frame.f_code.co_qualname in _JOINS:
            return []
        if frame.f_globals is vars(asyncio.tasks) and frame.f_code.co_name in ("_wait", "wait_for"):
            futures = frame.f_locals.get("fs") or [frame.f_locals.get("fut")]
            if all(map(asyncio.isfuture, futures)):
                return _unfinished(futures)
    return _unfinished([waiter])


def joiners_of(some: Iterable[object], tasks: Iterable[Task]) -> list[Task]:
    """Return the tasks that wait for some others, directly or not. A TaskGroup may, but does not show its tasks."""
    awaited, reached = {task: awaited_by(task) for task in tasks}, {*some}
    found: list[Task] = []
    while joiners := [task for task, futures in awaited.items() if not futures or not reached.isdisjoint(futures)]:
        for task in joiners:
            del awaited[task]
        reached.update(joiners)
        found += joiners
    return found


def awaited_lock(task: Task) -> object | None:
    """Return the semaphore or lock that a task is queued at, also inside a step or a context manager."""
    frames = _frames_of(task.get_coro(), unwrap=True)
    return next((frame.f_locals.get("self") for frame in frames if frame.f_code.co_qualname in _LOCKS), None)


def add_with_parents(found: set[object], future: object) -> None:
    """Add a task, the joins that it is part of, and the tasks that wait for those, without looking at other tasks."""
    if future in found:
        return
    found.add(future)
    for callback in done_callbacks(future):
        owner = getattr(callback, "__self__", None)
        variables = gc.get_referents(*getattr(callback, "__closure__", None) or ())
        for one in (getattr(owner, "_parent_task", owner), *getattr(callback, "args", ()), *variables):
            if isinstance(one, asyncio.Future) and not one.done():
                add_with_parents(found, one)


def done_callbacks(task: object) -> list[object]:
    """Return a task's done callbacks. It has one for each task group, join or other task that waits for it."""
    return [callback for callback, _ in getattr(task, "_callbacks", None) or ()]


def _unfinished(futures: Collection[Any]) -> list[object]:
    """Replace each `gather` with its parts."""
    found: list[object] = []
    for future in futures:
        if not future.done():
            found += _unfinished(future._children) if hasattr(future, "_children") else [future]
    return found


def _frames_of(coroutine: Any, *, unwrap: bool = False) -> Iterator[FrameType]:
    """Yield the frames of a suspended coroutine and of those that it awaits, outermost first."""
    while (frame := _first_attribute(coroutine, "cr_frame", "gi_frame", "ag_frame")) is not None:
        yield frame
        if frame.f_code is timed.__code__:
            coroutine = frame.f_locals["awaitable"]
        else:
            coroutine = _first_attribute(coroutine, "cr_await", "gi_yieldfrom", "ag_await")
        if unwrap and type(coroutine).__name__ in ("coroutine_wrapper", "async_generator_asend"):
            coroutine = gc.get_referents(coroutine)[0]


def _first_attribute(owner: object, *names: str) -> Any:
    return next((getattr(owner, name) for name in names if hasattr(owner, name)), None)
