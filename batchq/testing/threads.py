"""Chooses the thread and the event loop in which the harness runs handlers and hooks.

The harness is synchronous. An awaited call runs it in a helper thread, which sends coroutines to the awaiting loop, and
plain functions to that loop's thread or to Django's. Other calls run coroutines on a private loop.
"""

import asyncio
import threading
import warnings
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from concurrent.futures import Future, wait
from contextlib import suppress
from contextvars import Context, ContextVar, copy_context
from dataclasses import dataclass
from functools import partial
from typing import Any

from batchq.integrations import django

#: How long an interrupted call waits for the handler to clean up.
CLEANUP_S = 5.0


class Abandoned(BaseException):
    """Ends the helper thread of a call that was cancelled."""


class _Task:
    """Runs a coroutine on a loop, from any thread. No exception escapes into the loop, not even SystemExit."""

    def __init__(self, loop: asyncio.AbstractEventLoop, coroutine: Coroutine[Any, Any, Any]) -> None:
        self.loop = loop
        self.outcome: Future[Any] = Future()
        self._task: asyncio.Task[Any] | None = None
        self._is_cancelled = False
        asyncio.run_coroutine_threadsafe(self._run(coroutine), loop)

    async def _run(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        self._task = asyncio.current_task()
        if self._is_cancelled and self._task is not None:
            self._task.cancel()
        try:
            self.outcome.set_result(await coroutine)
        except BaseException as error:  # noqa: BLE001 - raised in the thread that waits
            self.outcome.set_exception(error)

    def cancel(self) -> None:
        self.loop.call_soon_threadsafe(self._cancel)

    def _cancel(self) -> None:
        if self._task is not None and not self._is_cancelled:
            self._task.cancel()
        self._is_cancelled = True

    def run_loop(self) -> None:
        """Run the idle loop in this thread until the coroutine ends."""
        # With the job's context, this task would count as one of the job's.
        Context().run(self.loop.run_until_complete, _ended(self.outcome))


@dataclass
class _Waiter:
    """An event loop that stays responsive while it awaits synchronous code."""

    loop: asyncio.AbstractEventLoop
    helper: threading.Thread | None = None
    task: _Task | None = None
    is_cancelled: bool = False

    def check(self) -> None:
        if self.is_cancelled:
            raise Abandoned


_waiter: ContextVar[_Waiter | None] = ContextVar("batchq.testing.waiter", default=None)


class Threads:
    """The threads and loops of one harness."""

    def __init__(self) -> None:
        #: The loop on which the async start hooks ran. Their connections work only there.
        self.hook_loop: asyncio.AbstractEventLoop | None = None
        self._private = asyncio.Runner(loop_factory=asyncio.new_event_loop)
        self._in_use: set[asyncio.AbstractEventLoop] = set()
        self._lock = threading.Lock()
        self._finalizer: AsyncGenerator[None] | None = None

    async def acall[T](self, call: Callable[[], T]) -> T:
        """Run harness code in a helper thread. Cancelling the caller cancels the handler."""
        waiter = _Waiter(asyncio.get_running_loop())

        def run() -> T:
            waiter.helper = threading.current_thread()
            _waiter.set(waiter)
            return call()

        outcome = _in_thread(run)
        try:
            await _ended(outcome)
        except asyncio.CancelledError:
            waiter.is_cancelled = True
            if waiter.task is not None:
                waiter.task.cancel()
            await _ended(outcome, CLEANUP_S)
            raise
        return outcome.result()

    def call[T](self, function: Callable[[], T], *, is_async: bool = False) -> T:
        """Call the application's code. `is_async` means that the function does its work in `wait_for`."""
        waiter = _waiter.get()
        if waiter is None or waiter.helper is not threading.current_thread():
            if asyncio._get_running_loop() is not None and django.is_loaded():
                return self._call_in_django_thread(function)
            with django.shared_connections():
                return function()
        waiter.check()
        if is_async:
            return function()
        if django.is_loaded():
            return self._call_in_django_thread(function)
        outcome: Future[T] = Future()
        waiter.loop.call_soon_threadsafe(_settle, outcome, partial(_without_loop, function))
        return outcome.result()

    def _call_in_django_thread[T](self, function: Callable[[], T]) -> T:
        async def run() -> T:
            _waiter.set(_Waiter(asyncio.get_running_loop()))
            return await in_django_thread()

        in_django_thread = django.in_sync_thread(function)
        result: T = self._run(run(), self._free_loop() or self.hook_loop)
        return result

    def wait_for[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine of the application, on the start hooks' loop if that is possible."""
        loop = self.hook_loop
        if loop is not None and loop is not self._free_loop() and loop.is_running():
            warnings.warn(
                "This call cannot use the event loop of the async worker start hooks, so their connections may fail. "
                "In async code, use `async with app.testing()` and the awaitable calls, such as arun_pending().",
                RuntimeWarning,
                stacklevel=2,
            )
        result: T = self._run(coroutine, loop or self._free_loop())
        return result

    def _free_loop(self) -> asyncio.AbstractEventLoop | None:
        """Return the loop that is waiting for this thread, if there is one."""
        waiter = _waiter.get()
        is_free = waiter is not None and waiter.loop.is_running() and waiter.loop is not asyncio._get_running_loop()
        return waiter.loop if waiter is not None and is_free else None

    def _run(self, coroutine: Coroutine[Any, Any, Any], loop: asyncio.AbstractEventLoop | None) -> Any:
        if loop is not None and loop is self._free_loop():
            return _finish(_Task(loop, coroutine), lambda task: wait([task.outcome]))
        with self._lock:
            idle = next(filter(self._is_idle, (loop or self._private.get_loop(), self._private.get_loop())), None)
            loop = idle or asyncio.new_event_loop()
            self._in_use.add(loop)
        try:
            return _finish(_Task(loop, coroutine), _drive)
        finally:
            self._in_use.discard(loop)
            if idle is None and not loop.is_running():
                loop.close()

    def _is_idle(self, loop: asyncio.AbstractEventLoop) -> bool:
        return not (loop in self._in_use or loop.is_running() or loop.is_closed())

    async def keep_loop(self, on_shutdown: Callable[[], Awaitable[None]]) -> None:
        """Run later coroutines on this loop. Await `on_shutdown` if the loop shuts down before `release_loop`."""
        loop = self.hook_loop = asyncio.get_running_loop()

        # A loop closes its suspended async generators when it shuts down, and offers no other such hook.
        async def finalizer() -> AsyncGenerator[None]:
            try:
                yield
            finally:
                if self._finalizer is generator and asyncio._get_running_loop() is loop:
                    self._finalizer = None
                    await on_shutdown()

        generator = self._finalizer = finalizer()
        await anext(generator)

    def release_loop(self) -> None:
        finalizer, self._finalizer, self.hook_loop = self._finalizer, None, None
        if finalizer is not None:
            with suppress(StopIteration):
                finalizer.aclose().send(None)

    def close(self) -> None:
        self.release_loop()
        if not self._in_use:
            _outside_loop(self._private.close)


def _finish(task: _Task, block: Callable[[_Task], object]) -> Any:
    """Return the task's result. An interrupt cancels the task, so that it does not resume during a later job."""
    waiter = _waiter.get() or _Waiter(task.loop)
    outer, waiter.task = waiter.task, task
    try:
        if waiter.is_cancelled:
            task.cancel()
        block(task)
    except BaseException:
        task.cancel()
        if task.loop.is_running():
            wait([task.outcome], CLEANUP_S)
        else:
            _outside_loop(lambda: task.loop.run_until_complete(_ended(task.outcome, CLEANUP_S)))
        raise
    finally:
        waiter.task = outer
    waiter.check()
    return task.outcome.result()


def _drive(task: _Task) -> None:
    _outside_loop(task.run_loop)


def _outside_loop[T](call: Callable[[], T]) -> T:
    """Call a function that runs an event loop. Loops cannot be nested, so it may need another thread."""
    return call() if asyncio._get_running_loop() is None else _in_thread(call).result()


def _without_loop[T](function: Callable[[], T]) -> T:
    """Hide this thread's loop, because a plain handler in a worker sees none and may call `asyncio.run`."""
    loop = asyncio.get_running_loop()
    _waiter.set(None)
    asyncio._set_running_loop(None)
    try:
        return function()
    finally:
        asyncio._set_running_loop(loop)


def _in_thread[T](call: Callable[[], T]) -> Future[T]:
    """Use a daemon thread, so that a handler that hangs cannot keep the test process alive."""
    outcome: Future[T] = Future()
    threading.Thread(target=copy_context().run, args=(_settle, outcome, call), name="batchq-test", daemon=True).start()
    return outcome


def _settle[T](outcome: Future[T], call: Callable[[], T]) -> None:
    try:
        outcome.set_result(call())
    except BaseException as error:  # noqa: BLE001 - raised in the thread that waits
        outcome.set_exception(error)


async def _ended(outcome: Future[Any], timeout: float | None = None) -> None:
    """Wait for a future without raising its exception or cancelling it."""
    loop, ended = asyncio.get_running_loop(), asyncio.Event()

    def notify(_: object) -> None:
        with suppress(RuntimeError):  # The loop has closed.
            loop.call_soon_threadsafe(ended.set)

    outcome.add_done_callback(notify)
    with suppress(TimeoutError):
        await asyncio.wait_for(ended.wait(), timeout)
