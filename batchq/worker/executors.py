"""Tracks the executor calls of the jobs in a concurrent worker.

Cancelling a task does not stop the thread that it awaits. If the job excludes other jobs, the worker keeps it active
until that thread ends, or until the master kills the worker.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextvars import ContextVar
from typing import Any

from batchq.core.handlers.registry import Registry
from batchq.core.jobs.attempt import Prepared, is_exclusive

_Calls = set[Future[Any]]
#: The job that the current task belongs to, and its unfinished executor calls.
_owner: ContextVar[tuple[Prepared, _Calls] | None] = ContextVar("batchq.executor_calls", default=None)


class ExecutorCalls:
    """Replaces a loop's `run_in_executor`, which `asyncio.to_thread` also uses, to tell whose calls are running."""

    def __init__(self, loop: asyncio.AbstractEventLoop, registry: Registry) -> None:
        self._loop = loop
        self._registry = registry
        self._original = loop.run_in_executor
        loop.run_in_executor = self._run_in_executor  # type: ignore[method-assign, assignment]

    def track(self, job: Prepared) -> _Calls:
        """Return a set that will hold the unfinished calls of this task and its children, if the job is exclusive."""
        calls: _Calls = set()
        _owner.set((job, calls))
        return calls

    async def wait(self, calls: _Calls) -> None:
        while unfinished := [call for call in calls.copy() if not call.done()]:
            await asyncio.gather(*map(asyncio.wrap_future, unfinished), return_exceptions=True)

    def _run_in_executor(self, executor: Executor | None, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        owner = _owner.get()
        if owner is None or not is_exclusive(owner[0], self._registry):
            return self._original(executor, func, *args)
        if executor is None:
            call, result = self._run_in_default_executor(func, args)
        else:
            call = executor.submit(func, *args)
            result = asyncio.wrap_future(call, loop=self._loop)
        owner[1].add(call)
        call.add_done_callback(owner[1].discard)
        return result

    def _run_in_default_executor(
        self, func: Callable[..., Any], args: tuple[Any, ...]
    ) -> tuple[Future[Any], asyncio.Future[Any]]:
        """Run a function in the loop's default executor, and return a future for the call and the loop's own.

        The loop exposes neither this executor nor its future, so a second future follows the call.
        """
        call: Future[None] = Future()

        def run() -> Any:
            if not call.set_running_or_notify_cancel():
                return None
            try:
                return func(*args)
            finally:
                call.set_result(None)

        result = self._original(None, run)
        result.add_done_callback(lambda _: call.cancel())
        return call, result
