"""The error for a table that a handler cannot use."""


class Unusable(Exception):
    """The table does not fit the handler's options."""
