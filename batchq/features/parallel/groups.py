"""The caller's side of a map. It sends items in groups, reads their journals, and takes back unstarted items.

It reads as far ahead as `handler.map` does, and divides those items among four groups per worker. So a slow item
travels alone, and a group of short ones takes about an eighth of a second.
"""

import os
import pickle
from binascii import b2a_base64
from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace
from math import ceil, exp
from time import monotonic, monotonic_ns

from batchq.client.failures import JobDead
from batchq.client.producer import Producer
from batchq.core.formats.batch import map_id_prefix
from batchq.core.formats.record import pack_row
from batchq.core.formats.states import State
from batchq.core.util.text import span
from batchq.features.batches.mapping import AHEAD_S, JOBS_PER_SLOT, MAX_IN_FLIGHT, POLL_S
from batchq.features.history.running import Running, running_attempt
from batchq.features.parallel.journal import NOTICE, GroupRunner, Item, Journal
from batchq.features.parallel.pickles import WriteError, discard, writing_to
from batchq.job import Job, NewJob, random_name
from batchq.system.pipes import drain

_QUEUE = "default"
#: After a failed job, the store is polled at this interval, which then doubles up to `POLL_S`.
FIRST_POLL_S = 0.002

#: An item, and the kind and the pickle of its record, or the error of its dead job.
Outcome = tuple[Item, tuple[int, bytes] | JobDead]


@dataclass(slots=True)
class _Group:
    #: The items that have no outcome and have not been taken back.
    items: list[Item]
    journal: Journal


@dataclass(eq=False)
class Groups:
    """The items in flight. One thread may append to `unsent` while another calls the methods."""

    producer: Producer
    handler: str
    runner: GroupRunner
    workers: int
    notice_fd: int

    def __post_init__(self) -> None:
        self.unsent: list[Item] = []
        #: When `collect` must be called even without a notice.
        self.poll_at = 0.0
        self._poll_interval_s = POLL_S
        self._id = map_id_prefix.get() + random_name(8)
        self._taken_back: list[Item] = []
        self._sent: dict[str, _Group] = {}
        self._n_groups = 0
        #: A moving count of the items that have ended in the last `AHEAD_S`.
        self._recent, self._counted_at = 0.0, monotonic()

    @property
    def window(self) -> int:
        """How many items should be in flight."""
        return min(MAX_IN_FLIGHT, JOBS_PER_SLOT * self.workers + int(self._recent))

    def send(self) -> None:
        slots, jobs = JOBS_PER_SLOT * self.workers, []
        # The last items are spread over all workers.
        size = min(max(1, self.window // slots), ceil((len(self._taken_back) + len(self.unsent)) / self.workers))
        while size and len(self._sent) < slots:
            source = self._taken_back or self.unsent
            if not source:
                break
            items = source[:size]
            del source[: len(items)]
            self._n_groups += 1
            with writing_to(self.runner.folder), open(f"{self.runner.folder}/{self._n_groups}.group", "wb") as file:
                pickle.dump(items, file, 5)
                self._sent[job_id := self._job_id(self._n_groups)] = _Group(items, Journal(file.name, file.tell()))
            jobs.append(NewJob(job_id, pack_row(self.handler, [self._n_groups])))
        if jobs:
            self.producer.write(_QUEUE, jobs)

    def collect(self) -> list[Outcome]:
        """Return the new outcomes of the groups that sent a notice, and of all groups if a poll is due."""
        notified = self._read_notices()
        is_due = monotonic() >= self.poll_at
        # Deaths are read first, so that the journals of dead jobs are complete.
        dead = self._remove_dead_jobs() if is_due and self._sent else {}
        outcomes: list[Outcome] = []
        for job_id in list(self._sent):
            if is_due or job_id in notified:
                outcomes += self._collect_group(job_id, dead.get(job_id))
        self._schedule_poll(has_polled=is_due, has_failures=bool(dead or notified & self._sent.keys()))
        now = monotonic()
        self._recent = self._recent * exp((self._counted_at - now) / AHEAD_S) + len(outcomes)
        self._counted_at = now
        return outcomes

    def describe_running(self) -> Iterator[str]:
        """Yield a line for each running item, the earliest first, with its place if the pool has reported one."""
        store, running = self.producer.store, {}
        for job_id, group in self._sent.items():
            journal = replace(group.journal)
            left = group.items[len(journal.read()) :]
            if left and journal.deadline_ns is not None and not journal.has_ended:
                running[left[0][0]] = job_id
        for index, job_id in sorted(running.items()):
            job = store.get(_QUEUE, job_id)
            attempt = None if job is None else running_attempt(store, job)
            yield f"batchq.map: item {index} (from 0) was running{_describe_attempt(attempt)}"

    def _read_notices(self) -> set[str]:
        """Return the ids of the groups that a worker has left. Raises a worker's WriteError."""
        saved, notified = self.runner.saved, set()
        for group, error_number, is_in_resume_folder in NOTICE.iter_unpack(drain(self.notice_fd)):
            if error_number:
                raise WriteError.of(error_number, saved.folder if saved and is_in_resume_folder else self.runner.folder)
            notified.add(self._job_id(group))
        return notified

    def _job_id(self, group: int) -> str:
        return f"{self._id}.group{group}"

    def _schedule_poll(self, *, has_polled: bool, has_failures: bool) -> None:
        if has_polled or has_failures:
            self._poll_interval_s = FIRST_POLL_S if has_failures else min(POLL_S, 2 * self._poll_interval_s)
            poll_at = monotonic() + self._poll_interval_s
            self.poll_at = poll_at if has_polled else min(poll_at, self.poll_at)

    def _remove_dead_jobs(self) -> dict[str, Job]:
        store = self.producer.store
        if dead := {job.id: job for job in store.monitor().read(_QUEUE, [*self._sent], State.DEAD)}:
            store.purge(_QUEUE, State.DEAD, [*dead])
        return dead

    def _collect_group(self, job_id: str, dead: Job | None) -> list[Outcome]:
        # The clock is read before the journal, so that an item cannot start unnoticed in between.
        group, now_ns = self._sent[job_id], monotonic_ns()
        items, journal = group.items, group.journal
        outcomes: list[Outcome] = list(zip(items, journal.read(), strict=False))
        del items[: len(outcomes)]
        if dead is not None and items and not journal.has_ended:
            outcomes.append((items[0], self._error_of(items.pop(0), dead)))
        if dead is not None or journal.has_ended:
            self._take_back(items)
            del self._sent[job_id]
            os.unlink(journal.path)
        elif journal.deadline_ns is not None and now_ns > journal.deadline_ns:
            self._take_back(items[1:])
            del items[1:]
        for (index, _, data, _), _ in outcomes:
            if not data:
                discard(self.runner.folder, index, "item")
        return outcomes

    def _take_back(self, items: Collection[Item]) -> None:
        if items:
            self._taken_back = sorted([*self._taken_back, *items])

    def _error_of(self, item: Item, job: Job) -> JobDead:
        """Describe the item's share of a dead job, as a job of its own."""
        index, name, data, _ = item
        arguments = [index, name, b2a_base64(data, newline=False).decode()]
        error = JobDead(replace(job, id=f"{self._id}.{index}", args=arguments))
        error._hides_arguments = True
        return error


def _describe_attempt(attempt: Running | None) -> str:
    if attempt is None or attempt.place is None:
        return ""
    place = attempt.place
    return f" for {span(attempt.running_ms or 0)}, in {place.brief if place.gil_held_ms else place.stack}"
