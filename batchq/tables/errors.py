"""The errors of a table's handler."""

from batchq.errors import BatchqError


class RowRefused(BatchqError):
    """The table cannot take a row, or cannot remove a record. Nothing was changed, and the job is dead."""


class Unusable(Exception):
    """The table does not fit the handler's options."""
