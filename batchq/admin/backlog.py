"""Counts jobs by handler, group, sequence, status or argument, to show what fills a queue."""

from collections import Counter
from itertools import islice
from typing import NamedTuple

from batchq.client.scan import Match, Scan
from batchq.core.formats.states import State
from batchq.core.reporting.selection import argument_of, possible_arguments
from batchq.core.reporting.status import describe_status, may_have_statuses, status_of
from batchq.core.storage.chunks import chunked
from batchq.core.storage.store import Store
from batchq.errors import ConfigError
from batchq.job import Job, QueueStats

#: The field of `Selection` that selects the jobs of one row.
_FILTERS = {"handler": "job", "group": "job_group", "sequence": "sequence", "status": "status"}
#: A summary of statuses examines this many delayed jobs of each queue.
MAX_SUMMARIZED = 2_000


class Share(NamedTuple):
    #: None for the jobs that have no such group, sequence, status or argument.
    value: str | None
    jobs: int
    #: When the oldest of them was enqueued, or died.
    oldest_ms: int
    #: The arguments for a `Selection` of these jobs. None if `value` is None, or no filter selects them.
    filter: dict[str, str] | None


class Shares(NamedTuple):
    #: Largest first.
    rows: list[Share]
    examined: int
    #: There are more jobs than were examined.
    is_partial: bool
    #: See `Scan.unexamined`. Jobs whose argument could not be found are also in the row without a value.
    unexamined: int = 0


def count_by(scan: Scan, by: str, limit: int | None = None) -> Shares:
    """Count up to `limit` matches by "handler", "group", "sequence", "status", or an argument such as "arg:0"."""
    path = by.removeprefix("arg:") if by.startswith("arg:") else ""
    if by not in _FILTERS and (not path or "=" in path):
        raise ConfigError(
            f"Cannot count jobs by {by!r:.60}. Use handler, group, sequence, status, arg:KEYWORD or arg:POSITION."
        )
    counts: Counter[str | None] = Counter()
    oldest: dict[str | None, int] = {}
    filters: dict[str | None, dict[str, str] | None] = {None: None}
    matches = scan.matches(decode=by != "handler")
    for match in islice(matches, limit):
        value, since_ms = _value_of(match, by, path, scan), match.outline.since_ms
        counts[value] += 1
        oldest[value] = min(since_ms, oldest.get(value, since_ms))
        if value is not None and value not in filters:
            filters[value] = _filter_for(value, match.job, by, path)
    rows = [Share(one, jobs, oldest[one], filters[one]) for one, jobs in counts.most_common()]
    return Shares(rows, counts.total(), next(matches, None) is not None, len(scan.unexamined))


def _value_of(match: Match, by: str, path: str, scan: Scan) -> str | None:
    """Return the value under which a job is counted. Add the job to `scan.unexamined` if its argument is in doubt."""
    if match.job is None or by == "handler":
        return match.outline.job
    if by == "status":
        return describe_status(match.job)
    if not path:
        return getattr(match.job, by) or None
    value = argument_of(match.job, path, scan.registry)
    if value is None and possible_arguments(match.job, path, scan.registry):
        scan.unexamined.add((match.job.queue, match.job.id))
    return value


def _filter_for(value: str, job: Job | None, by: str, path: str) -> dict[str, str] | None:
    """Return the filter for the jobs that are counted under the same value as this job."""
    if by == "status" and job:
        return _status_filter(job)
    return {"argument": f"{path}={value}"} if path else {_FILTERS[by]: value}


def _status_filter(job: Job) -> dict[str, str] | None:
    """Return the filter for the jobs with this job's status. A masked name, or several names, have no filter."""
    if not job.waits_for:
        return {"status": str(status_of(job))}
    return {"waits_for": job.waits_for[0]} if describe_status(job) == f"waiting for {job.waits_for[0]}" else None


class StatusCounts(NamedTuple):
    #: By a status such as "sleeping" or "waiting for approval", largest first.
    counts: dict[str, int]
    #: There are more delayed jobs than were examined.
    is_partial: bool


def count_statuses(store: Store, queue: str, stats: QueueStats) -> StatusCounts:
    """Count the sleeping, waiting and parked jobs among the first delayed ones."""
    if not may_have_statuses(stats):
        return StatusCounts({}, is_partial=False)
    monitor = store.monitor()
    outlines = islice(Scan(store, [queue], [State.DELAYED]).matches(), MAX_SUMMARIZED)
    ids = [outline.id for outline, _ in outlines if outline.may_have_status]
    jobs = (job for chunk in chunked(ids, len) for job in monitor.read(queue, chunk, State.DELAYED))
    counts = Counter(filter(None, map(describe_status, jobs)))
    return StatusCounts(dict(counts.most_common()), stats.counts["delayed"] > MAX_SUMMARIZED)
