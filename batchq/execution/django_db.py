"""Treats Django's database connections around a job as Django does around a request."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from batchq.errors import Dead, Retry, Snooze
from batchq.execution.middleware import AsyncNext, Invocation, Middleware, Next


def is_loaded() -> bool:
    # Another thread may still be importing the module.
    return hasattr(sys.modules.get("django.db"), "connections") and sys.modules["django.conf"].settings.configured


@contextmanager
def fresh_connections() -> Iterator[None]:
    """Close this thread's stale connections before and after the block."""
    _close(only_stale=True)
    is_clean = True
    try:
        yield
    except BaseException as error:
        # A timeout can interrupt a query without Django noticing, and may be wrapped in another exception.
        is_clean = isinstance(error, Retry | Snooze | Dead) and error.__context__ is None
        raise
    finally:
        _close(only_stale=is_clean)


def _close(*, only_stale: bool) -> None:
    db = sys.modules["django.db"]
    for connection in db.connections.all(initialized_only=True):
        connection.queries_log.clear()
        with suppress(db.Error):
            if connection.in_atomic_block:
                # A connection that is closed inside an abandoned atomic() block never reconnects.
                del db.connections[connection.alias]
                connection.close()
            elif only_stale:
                connection.close_if_unusable_or_obsolete()
            else:
                connection.close()


class DjangoConnections(Middleware):
    """The middleware that workers add when Django is loaded."""

    def call(self, call_next: Next, invocation: Invocation) -> Any:
        with fresh_connections():
            return call_next(invocation)

    async def acall(self, call_next: AsyncNext, invocation: Invocation) -> Any:
        import asyncio

        from asgiref.sync import SyncToAsync, ThreadSensitiveContext

        # As under ASGI, each job runs its queries in a thread of its own, which starts on the first query.
        context = ThreadSensitiveContext()
        async with context:
            has_returned = False
            try:
                result = await call_next(invocation)
                has_returned = True
                return result
            finally:
                # Take over the thread, because the context would wait for the query of a job that has timed out.
                if (executor := SyncToAsync.context_to_thread_executor.pop(context, None)) is not None:
                    closed = executor.submit(_close, only_stale=False)
                    executor.shutdown(wait=False)
                    if has_returned:
                        await asyncio.shield(asyncio.wrap_future(closed))
