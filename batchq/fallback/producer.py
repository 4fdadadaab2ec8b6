"""Imported only by 0.1.0 processes that are still running after their files were replaced.

They import this path when they first open a Redis store, for example when a handler enqueues a job. They cannot load
the current implementation, because `batchq.stores` is not a package in those processes.
"""


def Fallback(*args: object, **kwargs: object) -> None:
    """Return no fallback: the old process enqueues to Redis, and raises StoreUnavailable if Redis is down."""
