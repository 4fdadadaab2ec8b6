"""Creates the event loop of a concurrent worker, and starts its tasks."""

import asyncio
from collections.abc import Coroutine
from typing import Any


def new_loop(*, use_uvloop: bool) -> asyncio.AbstractEventLoop:
    """Return a uvloop loop if it is wanted and installed, and otherwise the application's default loop."""
    if use_uvloop:
        try:
            import uvloop
        except ImportError:
            pass
        else:
            loop: asyncio.AbstractEventLoop = uvloop.new_event_loop()
            return loop
    return asyncio.new_event_loop()


def start_task[T](loop: asyncio.AbstractEventLoop, coroutine: Coroutine[Any, Any, T], name: str) -> asyncio.Task[T]:
    """Create a task. If possible, it runs at once until it first waits, so it may be done when this returns."""
    # An application's task factory, such as Sentry's, must see every task.
    if loop.get_task_factory() is None:
        return asyncio.Task(coroutine, loop=loop, name=name, eager_start=True)
    return loop.create_task(coroutine, name=name)
