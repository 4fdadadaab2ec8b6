"""Counts jobs by handler, group, sequence or argument, to show what fills a queue."""

from __future__ import annotations

from collections import Counter
from itertools import islice
from typing import NamedTuple

from batchq.client.scan import Match, Scan
from batchq.core.selection import argument_of, possible_arguments
from batchq.errors import ConfigError

#: The field of `Selection` that selects the jobs of one row.
_FILTERS = {"handler": "job", "group": "job_group", "sequence": "sequence"}


class Share(NamedTuple):
    #: None for the jobs that have no such group, sequence or argument.
    value: str | None
    jobs: int
    #: When the oldest of them was enqueued, or died.
    oldest_ms: int
    #: The arguments for a `Selection` of these jobs. None if `value` is None.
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
    """Count up to `limit` matches by "handler", "group", "sequence", or an argument such as "arg:tenant" or "arg:0"."""
    path = by.removeprefix("arg:") if by.startswith("arg:") else ""
    if by not in _FILTERS and (not path or "=" in path):
        raise ConfigError(
            f"Cannot count jobs by {by!r:.60}. Use handler, group, sequence, arg:KEYWORD or arg:POSITION."
        )

    def value_of(match: Match) -> str | None:
        if match.job is None or by == "handler":
            return match.outline.job
        if not path:
            return getattr(match.job, by) or None
        value = argument_of(match.job, path, scan.registry)
        if value is None and possible_arguments(match.job, path, scan.registry):
            scan.unexamined.add((match.job.queue, match.job.id))
        return value

    def filter_of(value: str) -> dict[str, str]:
        return {"argument": f"{path}={value}"} if path else {_FILTERS[by]: value}

    counts: Counter[str | None] = Counter()
    oldest: dict[str | None, int] = {}
    matches = scan.matches(decode=by != "handler")
    for match in islice(matches, limit):
        value, since_ms = value_of(match), match.outline.since_ms
        counts[value] += 1
        oldest[value] = min(since_ms, oldest.get(value, since_ms))
    rows = [
        Share(one, jobs, oldest[one], None if one is None else filter_of(one)) for one, jobs in counts.most_common()
    ]
    return Shares(rows, counts.total(), next(matches, None) is not None, len(scan.unexamined))
