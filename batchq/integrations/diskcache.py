"""Keeps diskcache's SQLite connections out of forked workers."""

import sys

from batchq.system.heap import instances_of, with_subclasses


def close_connections() -> None:
    """Close this thread's connection of each cache. A cache reconnects on its next use."""
    if (core := sys.modules.get("diskcache.core")) is not None:
        for cache in instances_of(*with_subclasses(core.Cache)):
            cache.close()
