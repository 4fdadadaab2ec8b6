"""Keep Django's connections out of forked workers, and share them with async handlers in tests."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import TypeVar

T = TypeVar("T")


def is_loaded() -> bool:
    """Whether the application uses Django's database layer."""
    # Another thread may still be importing the module.
    return hasattr(sys.modules.get("django.db"), "connections") and sys.modules["django.conf"].settings.configured


def close_connections() -> None:
    """Close database connections, their pools, and cache connections. Django reopens them on demand."""
    conf = sys.modules.get("django.conf")
    if conf is None or not conf.settings.configured:
        return
    if db := sys.modules.get("django.db"):
        db.connections.close_all()
        for alias, database in conf.settings.DATABASES.items():
            if database.get("OPTIONS", {}).get("pool") and hasattr(db.connections[alias], "close_pool"):
                db.connections[alias].close_pool()
    if cache := sys.modules.get("django.core.cache"):
        cache.close_caches()


@contextmanager
def shared_connections() -> Iterator[None]:
    """Run async queries on this thread's database connections, so that they see a test's open transaction."""
    if not is_loaded():
        yield
        return
    from concurrent.futures import ThreadPoolExecutor

    from asgiref.sync import AsyncToSync, SyncToAsync, ThreadSensitiveContext

    db = sys.modules["django.db"]
    connections = db.connections.all(initialized_only=True)

    def adopt() -> None:
        for connection in connections:
            db.connections[connection.alias] = connection

    with ExitStack() as stack:
        for connection in connections:
            connection.inc_thread_sharing()
            stack.callback(connection.dec_thread_sharing)
        context = ThreadSensitiveContext()
        SyncToAsync.context_to_thread_executor[context] = stack.enter_context(ThreadPoolExecutor(1, initializer=adopt))
        stack.callback(SyncToAsync.thread_sensitive_context.reset, SyncToAsync.thread_sensitive_context.set(context))
        # asgiref would prefer the thread that started an async test, which is this one, and is waiting.
        stack.callback(setattr, AsyncToSync.executors, "current", getattr(AsyncToSync.executors, "current", None))
        AsyncToSync.executors.current = None
        yield


def in_sync_thread(function: Callable[[], T]) -> Callable[[], Awaitable[T]]:
    """Like `sync_to_async`, but the result can be awaited in another thread than the caller's."""
    from asgiref.sync import AsyncToSync, sync_to_async

    executor = getattr(AsyncToSync.executors, "current", None)

    async def call() -> T:
        if executor is not None:
            AsyncToSync.executors.current = executor
        return await sync_to_async(shared_connections()(function))()

    return call
