"""The error of a table's jobs."""

from batchq.errors import BatchqError


class RowRefused(BatchqError):
    """The table cannot take a row, or cannot remove a record. Nothing was changed, and the job is dead."""
