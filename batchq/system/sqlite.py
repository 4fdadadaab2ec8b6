"""Opens batchq's own SQLite databases."""

from inspect import unwrap
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import sqlite3


def connect_untraced(path: str, **options: Any) -> sqlite3.Connection:
    """Bypass the wrappers that tracers put around `sqlite3.connect`.

    They would report each of batchq's statements, and ddtrace's cursors do not behave like the standard ones.
    """
    # Python can be built without SQLite, which an app on Redis rarely needs.
    import sqlite3

    connection: sqlite3.Connection = unwrap(sqlite3.connect)(path, **options)
    return connection
