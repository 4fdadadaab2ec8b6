"""Helpers for spool tests: child processes that exit at a named point, and consistency checks."""

import os
import signal
import sqlite3
import subprocess
import sys
import textwrap
import traceback
import warnings
from collections.abc import Callable
from pathlib import Path

from batchq.core.formats.states import unaccounted
from batchq.core.storage.store import Ingested
from batchq.job import Claim, NewJob, new_id, pack_row
from batchq.spool import SpoolStore
from batchq.spool.drain import DatabaseDrain
from batchq.spool.engine.schema import COUNTS, STATE
from tests.support.waiting import until

Q = "mail"
LEASE_MS = 15_000
#: The exit code of a child that reached its crash point.
ENDED_THERE = 77


def ingest(store: SpoolStore) -> Ingested:
    """Run the store's drain once, as a master does."""
    if "drain" not in vars(store):
        store.drain = DatabaseDrain(store, store.path, store._retention, clock=store._clock)
    return store.drain.run()


def a_job(id: str | None = None, **options: object) -> NewJob:
    return NewJob(new_id() if id is None else id, pack_row("send", ["x"]), **options)  # type: ignore[arg-type]


def claim_all(store: SpoolStore, worker: str, *, queue: str = Q, want: int = 480) -> list[Claim]:
    store.register(queue, worker, LEASE_MS)
    return list(store.claim(queue, worker, want, 0).claims)


def run(code: str, *args: str, timeout: float = 30) -> subprocess.CompletedProcess[str]:
    """Run Python code in a new process."""
    return subprocess.run(
        [sys.executable, "-c", textwrap.dedent(code), *args],
        capture_output=True,
        text=True,
        timeout=timeout,
        check=False,
    )


def end_at(point: str, code: str, *args: str) -> None:
    """Run code in a child that exits abruptly at a named point of a protocol."""
    prelude = f"""
import os
from batchq.spool.disk import fs
def passed(here, point={point!r}):
    if here == point:
        os._exit({ENDED_THERE})
fs.passed = passed
"""
    done = run(prelude + textwrap.dedent(code), *args)
    assert done.returncode == ENDED_THERE, (point, done.returncode, done.stderr)


def fork(work: Callable[[], object]) -> int:
    """Run `work` in a forked child and return its pid. The child exits with 0, or with 1 after an exception."""
    # The other threads are those of pytest's plugins, which a child never uses.
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        pid = os.fork()
    if pid:
        return pid
    try:
        work()
    except BaseException:  # noqa: BLE001 - a child must not return into the test
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def wait(pid: int) -> int:
    """Return a child's exit code. Kill it and fail if it does not exit in time."""

    def ended() -> tuple[int, int] | None:
        answer = os.waitpid(pid, os.WNOHANG)
        return answer if answer[0] else None

    try:
        _, status = until(ended, f"child {pid} has ended")
    except AssertionError:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        raise
    return os.waitstatus_to_exitcode(status)


def check_counters(path: Path) -> None:
    """Check the database's integrity, that the counts match the rows, and that the totals add up."""
    store = SpoolStore(path)
    db = sqlite3.connect(path / "queue.db")
    try:
        assert db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        for queue in store.queues():
            stats = store.stats(queue)
            assert unaccounted(stats.counts, stats.totals) == 0, stats
            for state in COUNTS:
                [[n]] = db.execute("SELECT count(*) FROM job WHERE queue=? AND state=?", (queue, STATE[state]))
                assert stats.counts[state.value] == n, (queue, state)
        [[orphans]] = db.execute("SELECT count(*) FROM note WHERE seq NOT IN (SELECT seq FROM job WHERE noted)")
        assert orphans == 0
    finally:
        db.close()
        store.close()
