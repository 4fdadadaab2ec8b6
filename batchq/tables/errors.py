"""The errors that stay inside a table's handler."""


class Unusable(Exception):
    """The table does not fit the handler's options."""


class Locked(TimeoutError):
    """Another transaction has a record that the rows need. Nothing was changed."""
