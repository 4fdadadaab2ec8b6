"""Keep SQLAlchemy's connections out of forked workers."""

from __future__ import annotations

import gc
import sys
from typing import Any
from weakref import WeakSet

from batchq.system.threads import app_threads

# SQLAlchemy has no list of its engines, so they are found through the garbage collector. They are remembered here
# because gc.freeze() hides them from later searches.
_engines: WeakSet[Any] = WeakSet()
_connections: WeakSet[Any] = WeakSet()
_sessions: WeakSet[Any] = WeakSet()
#: Kept alive in a worker, because a driver's finalizer could close the master's connection.
_inherited_pools: list[object] = []


def close_connections() -> None:
    """Close connections in the master. Engines, sessions and `Connection` objects reconnect on their next use."""
    if "sqlalchemy.engine" not in sys.modules:
        return
    _find_objects()
    # Never roll back a transaction that another thread may be using.
    if not app_threads():
        _close_checked_out()
    engines = [engine for engine in _engines if not _is_in_memory(engine)]
    for engine in engines:
        engine.dispose(close=not engine.dialect.is_async)
    if any(engine.dialect.is_async for engine in engines):
        # The event loop of these connections has ended, so only their finalizers can close them.
        gc.collect()


def replace_pools() -> None:
    """Give a worker empty pools. A thread in the master may have connected just before the fork."""
    for engine in _engines:
        if not _is_in_memory(engine):
            _inherited_pools.append(engine.pool)
            engine.dispose(close=False)


def _find_objects() -> None:
    core = sys.modules["sqlalchemy.engine"]
    wanted = {core.Engine: _engines, core.Connection: _connections}
    if orm := sys.modules.get("sqlalchemy.orm"):
        wanted[orm.Session] = _sessions
    objects = gc.get_objects()
    for kind, found in wanted.items():
        # isinstance() would evaluate lazy proxies.
        found.update(one for one in objects if issubclass(type(one), kind))


def _close_checked_out() -> None:
    held = {
        one
        for one in _connections
        if not (one.closed or one.invalidated or one.dialect.is_async or _is_in_memory(one.engine))
    }
    for session in _sessions:
        transaction = session.get_transaction()
        if transaction is not None and not held.isdisjoint(transaction._connections):
            session.rollback()
    for connection in held:
        if not connection.closed:
            if (transaction := connection.get_transaction()) is not None:
                transaction.rollback()
            connection.invalidate()


def _is_in_memory(engine: Any) -> bool:
    """Closing an in-memory database would destroy it, and each worker gets its own copy anyway."""
    name = engine.url.database or ":memory:"
    in_memory = ":memory:" in name or engine.url.query.get("mode") == "memory"
    return in_memory and engine.dialect.name in ("sqlite", "duckdb")
