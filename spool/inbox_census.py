"""Counts the files of an inbox, at once for a command or in steps for a master."""

import math
import os
from collections import Counter
from collections.abc import Callable, Iterator
from itertools import islice
from typing import NamedTuple

from batchq.core.util.clock import monotonic
from batchq.spool.disk import fs
from batchq.spool.disk.folder import Folder, pause_after
from batchq.spool.disk.layout import Layout
from batchq.spool.inbox_format import jobs_in

#: The directory entries that one step counts.
STEP_ENTRIES = 5000


class Census(NamedTuple):
    """The numbers of waiting files, of their jobs, of rejected files and of forwarded but unconfirmed files."""

    files: int
    jobs: int
    bad: int
    sent: int = 0


def census(path: str | os.PathLike[str]) -> Census:
    """Count the files in a spool's inbox. A missing spool counts as empty."""
    count = RunningCensus(path)
    count.read()
    while count.advance():
        pass
    return count.latest


class RunningCensus:
    """A small inbox is counted on each call. For a large one, calls continue a count and return the previous result."""

    def __init__(self, path: str | os.PathLike[str], is_ours: Callable[[str], bool] = bool) -> None:
        layout = Layout(fs.real_path(os.fspath(path)))
        self._new, self._work = Folder(layout.new), Folder(layout.work)
        self._bad, self._sent = Folder(layout.bad), Folder(layout.sent)
        self._is_ours = is_ours
        self._result: Counter[str] = Counter()
        self._partial: Counter[str] = Counter()
        self._steps: Iterator[bool] | None = None
        self._due_at = -math.inf

    @property
    def latest(self) -> Census:
        counts = self._result | self._partial
        return Census(counts["files"], counts["jobs"], counts["bad"], counts["sent"])

    @property
    def our_jobs(self) -> int:
        """The jobs in the waiting files for which `is_ours` is true."""
        return max(self._result["ours"], self._partial["ours"])

    def read(self) -> Census:
        """Start a count if one is due, do one step, and return the latest numbers. Raises OSError."""
        if self._steps is None and monotonic() >= self._due_at:
            self._steps = self._count()
        self.advance()
        return self.latest

    def advance(self) -> bool:
        """Do one step of the count in progress, and return whether it has more. Raises OSError."""
        steps, self._steps = self._steps, None
        if steps is not None and sum(islice(steps, STEP_ENTRIES)) == STEP_ENTRIES:
            self._steps = steps
        return self._steps is not None

    def _count(self) -> Iterator[bool]:
        counts = self._partial = Counter()
        # In this order, a file that is moved meanwhile is not missed.
        for folder in (self._new, self._work):
            for name in folder.scan():
                if folder is self._work or not name.startswith("."):
                    jobs = jobs_in(name)
                    counts["files"] += 1
                    counts["jobs"] += jobs
                    counts["ours"] += jobs if self._is_ours(name) else 0
                yield True
        for name in self._bad.scan():
            if not name.endswith(".why"):
                counts["bad"] += 1
            yield True
        for _ in self._sent.scan():
            counts["sent"] += 1
            yield True
        self._result = counts
        entries = counts["files"] + counts["bad"] + counts["sent"]
        self._due_at = monotonic() + (pause_after(entries) if entries > STEP_ENTRIES else 0.0)
