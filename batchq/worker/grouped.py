"""The released import path of BatchJob."""

from batchq.core.attempt import BatchJob

__all__ = ["BatchJob"]
