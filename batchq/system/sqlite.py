"""Opens batchq's own SQLite databases."""

from __future__ import annotations

import sqlite3
from inspect import unwrap
from typing import Any


def connect_untraced(path: str, **options: Any) -> sqlite3.Connection:
    """Bypass the wrappers that tracers put around `sqlite3.connect`.

    They would report each of batchq's statements, and ddtrace's cursors do not behave like the standard ones.
    """
    connection: sqlite3.Connection = unwrap(sqlite3.connect)(path, **options)
    return connection
