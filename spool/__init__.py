"""The file spool: an SQLite database and an inbox of plain files in one directory, described in FORMAT.md.

`engine` has the store operations in SQL, `disk` the file handling, and `tools` the maintenance commands.
"""

from batchq.spool.inbox import drop
from batchq.spool.store import SpoolStore

__all__ = ["SpoolStore", "drop"]
