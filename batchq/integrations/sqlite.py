"""The application's SQLite databases in WAL mode.

A forked process inherits SQLite's record of its parent's locks, but not the locks. It therefore uses such a database
without them, even through connections of its own.
"""

import fcntl
import gc
import os
from contextlib import closing, suppress
from pathlib import Path

from batchq.system import inherited_files

#: The length and the start of the bytes that every connection locks, in the database and in its shared memory.
_DATABASE_LOCK = (510, 0x40000002)
_MEMORY_LOCK = (1, 128)


def close_unused_databases() -> None:
    """Only the garbage collector closes a sqlite3 connection that nothing refers to any more."""
    if wal_databases():
        gc.collect()


def wal_databases() -> list[str]:
    """Recognize them by their shared memory, which a connection opens at its first query. A spool survives a fork."""
    paths = [path.removesuffix("-shm") for path in inherited_files.open_paths().values() if path.endswith("-shm")]
    return [path for path in paths if not _is_spool(path)]


def _is_spool(database: str) -> bool:
    folder, name = os.path.split(database)
    return name == "queue.db" and os.path.exists(os.path.join(folder, "FORMAT"))


def lock_inherited_databases(operation: int = fcntl.LOCK_SH | fcntl.LOCK_NB) -> None:
    """Call in a master, to protect its workers after the program that forked it has closed such a database.

    Otherwise that program would delete the log to which they write, and the next one would truncate their memory.
    """
    locks = {}
    for database in wal_databases():
        locks[database] = _DATABASE_LOCK
        locks[f"{database}-shm"] = _MEMORY_LOCK
    for fd, path in inherited_files.open_paths().items():
        if path in locks:
            fcntl.lockf(fd, operation, *locks[path])


def unlock_inherited_databases() -> None:
    lock_inherited_databases(fcntl.LOCK_UN)


def merge_logs(databases: list[str]) -> None:
    """Call once the master has no locks. They kept the program's last connection from merging the log at its close.

    Until another connection closes, a copy of the database file alone would lack the program's latest writes.
    """
    if not databases:
        return
    import sqlite3

    for database in set(databases).difference(wal_databases()):
        uri = f"{Path(database).as_uri()}?mode=rw"
        # The program may have deleted it, and another may have locked it.
        with suppress(sqlite3.Error), closing(sqlite3.connect(uri, timeout=0, uri=True)) as connection:
            connection.execute("PRAGMA schema_version")
