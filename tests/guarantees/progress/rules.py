"""The limits as docs/limits.md describes them. This knows nothing of lines, or of waking jobs."""

from collections import defaultdict
from dataclasses import dataclass, field
from functools import cache
from math import inf

from batchq.core.handlers.limits import parse_rate


@cache
def _quota_and_window(rate):
    quota, period_ms = parse_rate(rate)
    return quota, period_ms + min(100, period_ms // 10)


@dataclass(eq=False)
class Usage:
    """The use of one limit by one key."""

    #: The time of each start, repeated for each unit of its cost.
    starts_ms: list = field(default_factory=list)
    running: int = 0
    failures: int = 0
    failed_probes: int = 0
    open_until_ms: int = 0

    def allows_at(self, limit, cost):
        """Return when a job may start, if no other job starts or ends."""
        if self.running >= (1 if self.open_until_ms else limit.limit or inf):
            return inf
        if limit.rate:
            quota, window_ms = _quota_and_window(limit.rate)
            must_expire = len(self.starts_ms) + (cost if limit.cost else 1) - quota
            if must_expire > 0:
                return max(self.open_until_ms, self.starts_ms[must_expire - 1] + window_ms)
        return self.open_until_ms

    def start(self, limit, cost, now_ms):
        self.running += 1
        self.starts_ms += [now_ms] * (cost if limit.cost else 1)

    def end(self, limit, has_failed, now_ms):
        """A limit with a breaker must be a lock, so that a job that ends behind an open circuit is its probe."""
        self.running -= 1
        if not (limit.breaker and has_failed):
            self.failures = self.failed_probes = self.open_until_ms = 0
            return
        self.failures += 1
        self.failed_probes += bool(self.open_until_ms)
        if self.failures >= limit.breaker.failures:
            self.open_until_ms = now_ms + limit.breaker.reset * 1000 * 2 ** min(self.failed_probes, 5)


class Rules:
    def __init__(self, load):
        self._load = load
        self._usages = defaultdict(Usage)
        self._found = {}

    def of(self, job, now_ms):
        """Return each of a job's limits with its usage."""
        limits = self._load.limits_at(now_ms)
        flow = id(limits), job.handler, job.key
        if flow not in self._found:
            self._found[flow] = [
                (limit, self._usages[owner, limit.name, limit.key and limit.key(job)])
                for owner in (job.handler, "queue")
                for limit in limits.get(owner, ())
            ]
        return self._found[flow]

    def allow_at(self, job, cost, now_ms):
        return max([now_ms, *(usage.allows_at(limit, cost) for limit, usage in self.of(job, now_ms))])
