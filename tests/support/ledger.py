"""An append-only file in which test handlers record their runs.

Each line is one write(2) with O_APPEND, so lines from different processes never mix. Lines are padded to 64 bytes so
that none crosses a page, where a SIGKILL could cut it. This holds for generated job ids.

A line is `kind job attempt token pid monotonic_ns`. The kind is S when a handler starts and E when it ends. All
processes of a host share the monotonic clock.
"""

from pathlib import Path
from typing import NamedTuple

#: The start of every test app. `note(kind)` writes a line for the current job.
WRITER = """
import os, time
from batchq import current_job

_ledger = os.open(os.environ["LEDGER"], os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)


def note(kind):
    job = current_job()
    line = f"{kind} {job.id} {job.attempt} {job.token} {os.getpid()} {time.monotonic_ns()}"
    os.write(_ledger, line.encode().ljust(63) + b"\\n")
"""


class Entry(NamedTuple):
    """One line."""

    kind: str
    job: str
    attempt: int
    token: int
    pid: int
    at_ns: int


class Ledger:
    """Reads the whole file on every call."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def entries(self, kind: str | None = None, job: str | None = None) -> list[Entry]:
        """Return the lines of this kind and job, in the order in which they were written."""
        if not self.path.exists():
            return []
        found = []
        # The last line may be only partly written.
        whole = self.path.read_text().rpartition("\n")[0]
        for line in whole.splitlines():
            k, name, attempt, token, pid, at_ns = line.split()
            if (kind is None or k == kind) and (job is None or name == job):
                found.append(Entry(k, name, int(attempt), int(token), int(pid), int(at_ns)))
        return found

    def starts(self, job: str | None = None) -> list[Entry]:
        return self.entries("S", job)

    def ends(self, job: str | None = None) -> list[Entry]:
        return self.entries("E", job)
