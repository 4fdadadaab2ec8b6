"""Saves the latest log lines of long jobs with their progress, so that operators can read them while the jobs run."""

from collections.abc import Iterable, Sequence
from itertools import islice

from batchq.core.jobs.attempt import Prepared
from batchq.core.util.clock import monotonic_ns
from batchq.worker.checkpoints import AttemptTracker, Checkpoints

#: How long a job runs before its lines are saved, and the shortest interval between two rounds of saving.
INTERVAL_S = 2.0
#: The most writes in one round. The other jobs come first in the next.
MAX_WRITES = 20


class LiveLogs:
    """`level` is the `history` setting."""

    def __init__(self, checkpoints: Checkpoints, level: str) -> None:
        self._checkpoints = checkpoints
        self._level = level
        self._due_ns = 0

    def due(self, running: Iterable[tuple[Prepared, int]]) -> list[AttemptTracker]:
        """Given jobs and their start times, return the trackers for `save`. No outcome may be sent during this call."""
        if (now_ns := monotonic_ns()) < self._due_ns:
            return []
        interval_ns = int(INTERVAL_S * 1e9)
        self._due_ns = now_ns + interval_ns
        return [
            self._checkpoints.tracker(job)
            for job, started_ns in running
            if job.scratch.output is not None
            and now_ns - started_ns >= interval_ns
            and (job.spec.history or self._level) == "full"
        ]

    def save(self, trackers: Sequence[AttemptTracker]) -> None:
        by_age = sorted(trackers, key=lambda tracker: tracker.job.scratch.logs_saved_ns)
        for tracker in islice(filter(AttemptTracker.save_logs, by_age), MAX_WRITES):
            tracker.job.scratch.logs_saved_ns = monotonic_ns()
