"""Helpers that create, change and dump a spool's database."""

import sqlite3
from pathlib import Path

from batchq.core.util.clock import SYSTEM
from batchq.job import pack_row
from batchq.spool import SpoolStore
from batchq.spool.disk.database import FileDatabase
from batchq.spool.tools import dump
from batchq.spool.tools.check import Finding, Level
from tests.support.spools import Q, a_job


def execute(path: Path, *statements: str) -> None:
    """Run SQL statements directly on the spool's database."""
    db = sqlite3.connect(path / "queue.db")
    for statement in statements:
        db.execute(statement)
    db.commit()
    db.close()


def levels(found: list[Finding]) -> set[Level]:
    return {one.level for one in found}


def dumped(path: Path) -> list[bytes]:
    database = FileDatabase(str(path), clock=SYSTEM, durability="power")
    try:
        return list(dump.dump(database))
    finally:
        database.close()


def create_large_spool(path: Path, jobs: int) -> set[str]:
    """Create a checkpointed database of many pages and return its job ids."""
    store = SpoolStore(path)
    ids = {f"j{n:06d}" for n in range(jobs)}
    store.enqueue(Q, [a_job(id)._replace(row=pack_row("send", ["x" * 200])) for id in sorted(ids)])
    store.close()
    return ids
