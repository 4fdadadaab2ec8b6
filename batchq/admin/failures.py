"""Failed jobs, grouped by error, handler, queue or host."""

from collections import Counter
from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import islice, product
from typing import Any, Literal

from batchq.client.changes import Action, apply, changed
from batchq.client.scan import Scan
from batchq.core.formats.states import State
from batchq.core.reporting.selection import Outline, Selection, host_of
from batchq.core.storage.store import MAX_JOBS, Store
from batchq.job import Job

By = Literal["error", "job", "queue", "host"]

#: The states of dead jobs, and of failed jobs that will run again.
FAILED = (State.DEAD, State.DELAYED, State.PENDING, State.ACTIVE)
MAX_MESSAGE = 500


@dataclass(slots=True)
class FailureGroup:
    """Jobs that failed alike. Of `id`, `job`, `queue` and `host`, those that the jobs need not share are empty."""

    id: str
    job: str
    queue: str
    host: str
    #: The job that failed last.
    newest: Outline
    first_ms: int
    last_ms: int
    counts: dict[State, int] = field(default_factory=lambda: dict.fromkeys(FAILED, 0))
    workers: set[str] = field(default_factory=set)
    #: How many of the delayed jobs wait for a limit or a circuit, so that skipping their delay has no effect.
    limited: int = 0
    #: How many jobs have each message, with its type. Only the start of a long one counts.
    messages: Counter[str] = field(default_factory=Counter)

    @property
    def count(self) -> int:
        return sum(self.counts.values())

    @property
    def hosts(self) -> list[str]:
        return sorted({host_of(worker) for worker in self.workers if worker})

    def as_dict(self) -> dict[str, Any]:
        """Return the group as a JSON-serializable dict with stable keys."""
        return {
            "id": self.id,
            "job": self.job,
            "queue": self.queue,
            "host": self.host,
            "kind": self.newest.kind,
            "error": self.newest.error,
            "count": self.count,
            "dead": self.counts[State.DEAD],
            "first_ms": self.first_ms,
            "last_ms": self.last_ms,
            "hosts": self.hosts,
        }


class Failures:
    """Groups the failed jobs among those that it is given."""

    def __init__(self, by: By = "error") -> None:
        #: The queues and states that have more jobs than were examined.
        self.truncated: list[tuple[str, State]] = []
        self._by = by
        self._groups: dict[tuple[str, str, str, str], FailureGroup] = {}

    @property
    def groups(self) -> list[FailureGroup]:
        """The groups, largest first."""
        return sorted(self._groups.values(), key=lambda one: (-one.count, -one.last_ms, one.id))

    def add(self, outlines: Iterable[Outline], limited: Container[str] = ()) -> None:
        """Count each job that has an error in its group.

        `limited` has the ids of the jobs that wait for a limit or a circuit.
        """
        for job in outlines:
            if not job.kind:
                continue
            key, at_ms = self._key(job), job.failed_ms or job.since_ms
            group = self._groups.get(key)
            if group is None:
                group = self._groups[key] = FailureGroup(*key, job, at_ms, at_ms)
            elif at_ms > group.last_ms:
                group.newest, group.last_ms = job, at_ms
            elif at_ms < group.first_ms:
                group.first_ms = at_ms
            group.counts[job.state] += 1
            group.messages[job.failure[:MAX_MESSAGE]] += 1
            if job.id in limited:
                group.limited += 1
            group.workers.add(job.worker)

    def _key(self, job: Outline) -> tuple[str, str, str, str]:
        match self._by:
            case "error":
                return job.failure_group, job.job, job.queue, ""
            case "job":
                return "", job.job, "", ""
            case "queue":
                return "", "", job.queue, ""
            case "host":
                return "", "", "", host_of(job.worker)


def group_failures(scan: Scan, by: By = "error", limits: Mapping[State, int] | None = None) -> Failures:
    """Group the failed jobs of a scan. `limits` bounds how many matches of each queue and state are examined."""
    failures = Failures(by)
    for queue, state in product(scan.queues, scan.states):
        outlines = scan.outlines(queue, state)
        examined = islice(outlines, limits[state] if limits else None)
        while page := list(islice(examined, MAX_JOBS)):
            delayed = []
            if state is State.DELAYED:
                delayed = [job.id for job in page if job.kind]
            failures.add(page, scan.store.monitor().limiters_of(queue, delayed) if delayed else ())
        if next(outlines, None):
            failures.truncated.append((queue, state))
    return failures


class DeadJobs(Failures):
    """The dead jobs of some queues, read one page at a time so that a live view can show partial results."""

    def __init__(self, queues: list[str]) -> None:
        super().__init__()
        self.queues = queues
        self.read = 0
        #: The newest job of each group, by the group's id.
        self.examples: dict[str, Job] = {}
        self._unread, self._cursor = list(queues), ""

    @property
    def complete(self) -> bool:
        return not self._unread

    def read_page(self, store: Store) -> None:
        queue, scan = self._unread[0], Scan(store, self.queues, [State.DEAD])
        matches, self._cursor = scan.read(queue, State.DEAD, self._cursor, MAX_JOBS, newest_first=True)
        self.add(match.outline for match in matches)
        self.read += len(matches)
        without_example = [one for one in self.groups if one.id not in self.examples]
        new = {one.newest.id: one.id for one in without_example if one.queue == queue}
        self.examples |= {new[job.id]: job for job in store.monitor().read(queue, list(new))}
        if not self._cursor:
            del self._unread[0]

    def change(self, action: Action, store: Store, group: FailureGroup, count: int) -> int:
        """Requeue or purge up to `count` jobs of a group, and return how many were changed."""
        codes = apply(action, Scan(store, [group.queue], [State.DEAD], Selection(group=group.id)), limit=count)
        self._groups.pop(self._key(group.newest), None)
        return changed(codes)
