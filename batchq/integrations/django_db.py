"""Treats Django's database connections around a job as Django does around a request."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any

from batchq.core.middleware import AsyncNext, Invocation, Middleware, Next
from batchq.errors import Dead, Retry, Snooze
from batchq.integrations.django import is_loaded as is_loaded

if TYPE_CHECKING:
    from concurrent.futures import Future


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


@contextmanager
def _own_query_thread() -> Iterator[list[Future[None]]]:
    """As under ASGI, run a job's async queries in a thread of its own, which starts on the first query.

    Afterwards, the list holds the closing of that thread's connections. `async with ThreadSensitiveContext()` is not
    used, because it would wait for the query of a job that has timed out.
    """
    from asgiref.sync import SyncToAsync, ThreadSensitiveContext

    context = ThreadSensitiveContext()
    token = SyncToAsync.thread_sensitive_context.set(context)
    closing: list[Future[None]] = []
    try:
        yield closing
    finally:
        SyncToAsync.thread_sensitive_context.reset(token)
        if (executor := SyncToAsync.context_to_thread_executor.pop(context, None)) is not None:
            closing.append(executor.submit(_close, only_stale=False))
            executor.shutdown(wait=False)


class DjangoConnections(Middleware):
    """The middleware that workers add when Django is loaded."""

    def call(self, call_next: Next, invocation: Invocation) -> Any:
        # A plain function can also run async code, or return a coroutine.
        with fresh_connections(), _own_query_thread() as closing:
            result = call_next(invocation)
        for future in closing:
            future.result()
        return result

    async def acall(self, call_next: AsyncNext, invocation: Invocation) -> Any:
        import asyncio

        with _own_query_thread() as closing:
            result = await call_next(invocation)
        for future in closing:
            await asyncio.shield(asyncio.wrap_future(future))
        return result
