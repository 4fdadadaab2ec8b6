"""The handlers that the benchmarks run."""

import os
import sqlite3
import time
from contextlib import closing
from pathlib import Path

from batchq import App, BatchJob, Retry, fixed

app = App()

# 16 hexadecimal digits and a line end, in one write to the end of a file: nobody tears it, and it costs 2 us.
_out = os.open(os.environ.get("BATCHQ__OUT", os.devnull), os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)


@app.job
def noop(n: int, pad: str) -> None:
    """Nothing."""


@app.job
def with_note(n: int, note: str, event: object) -> None:
    """Do nothing."""


@app.job
def with_password(n: int, password: str, event: object) -> None:
    """Do nothing with an argument that the history masks."""


#: Seconds until the second attempt of the next two.
AGAIN_S = float(os.environ.get("BATCHQ__AGAIN_S", "3600"))


@app.job(backoff=fixed(AGAIN_S))
def fail(n: int, pad: str) -> None:
    """Fails, and waits for its second attempt."""
    raise ValueError("fails")


@app.job(backoff=fixed(3600))
def come_again(n: int, pad: str) -> None:
    """Asks for a second attempt, without a traceback."""
    raise Retry(after=AGAIN_S)


@app.job
def note(n: int, pad: str) -> None:
    """5 ms, and notes which job ended when, in ns."""
    time.sleep(0.005)
    os.write(_out, b"%d %d\n" % (n, time.time_ns()))


class Table:
    """An SQLite file that workers insert into, each by a connection of its own. `make` makes it before they begin: two
    that switch a file to WAL at once do not wait for each other, and one fails."""

    _db: sqlite3.Connection | None = None

    @staticmethod
    def make(path: Path) -> None:
        with closing(sqlite3.connect(path)) as db:
            db.execute("PRAGMA journal_mode = WAL")
            db.execute("CREATE TABLE row (n INTEGER PRIMARY KEY, pad TEXT)")

    @classmethod
    def insert(cls, rows: list[tuple[int, str]]) -> None:
        """All of them in one transaction."""
        if cls._db is None:
            cls._db = sqlite3.connect(os.environ["BATCHQ__TABLE"], timeout=60)
        with cls._db:
            cls._db.executemany("INSERT OR IGNORE INTO row VALUES (?, ?)", rows)


@app.job
def insert_one(n: int, pad: str) -> None:
    """A row."""
    Table.insert([(n, pad)])


@app.job(batch=500, linger=0.05)
def insert_many(jobs: list[BatchJob]) -> None:
    """A row a job."""
    Table.insert([(job.args[0], job.args[1]) for job in jobs])
