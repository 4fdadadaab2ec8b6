"""A live snapshot of queues and workers, refreshed by a thread that limits its load on the store."""

import queue
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import chain
from typing import Any

from batchq.admin.checks.inspection import Inspection, Recovery
from batchq.admin.checks.problems import READ_INTERVAL_S, Step, list_problems, plan
from batchq.admin.failures import DeadJobs
from batchq.admin.overview import QueueHealth
from batchq.admin.stats import workers_of
from batchq.core.formats.checkpoint import parse_checkpoint
from batchq.core.formats.states import COUNTED, TOTALS, State
from batchq.core.handlers.finding import Finding
from batchq.core.settings.config import Settings, masked
from batchq.core.storage.store import Store
from batchq.core.util.clock import SYSTEM
from batchq.errors import BatchqError, QueueUnavailable, StoreCorrupt, StoreError, StoreVersion
from batchq.features.outbox.queries import OutboxStatus
from batchq.job import QueueStats
from batchq.stores.lists import POOLS, SharedLists
from batchq.stores.lists import QUEUES as QUEUE_LIST

#: Store commands per second. Queues that do not fit into one poll are read in the next.
BUDGET = 16
#: The number of Redis commands that each query needs.
STATS, QUEUES, MASTERS, PAGE = 3, 1, 3, 16
#: How often to read the list of queues, the masters' reports, and one queue's next due time.
QUEUES_S, MASTERS_S, DUE_S = 5.0, 2.5, 3.0
#: A poll starts no further check once its checks have sent this many commands.
CHECK_COMMANDS = 8
#: The checks use about this share of the budget.
CHECK_SHARE = 0.25
#: The number of throughput samples to keep.
POINTS = 400

#: Runs on the poller's thread and returns a message for the user.
Action = Callable[[Store], str]


@dataclass(slots=True)
class Snapshot:
    """The latest state of a store. Only the poller writes it; other threads may read it."""

    url: str
    kind: str
    version: str = ""
    #: When the store became unavailable, and the error. None while it is available.
    down_since: float | None = None
    error: str = ""
    queues: dict[str, QueueHealth] = field(default_factory=dict)
    masters: list[dict[str, Any]] = field(default_factory=list)
    masters_at: float = 0.0
    #: Whether `masters` came from the local control socket instead of the store.
    by_socket: bool = False
    #: The errors of the `SharedLists` that are on a failed Cluster node.
    unread: dict[str, QueueUnavailable] = field(default_factory=dict)
    #: Worst first. The list is incomplete until `is_checked`.
    problems: list[Finding] = field(default_factory=list)
    is_checked: bool = False
    #: Completed jobs per second, one sample per poll.
    throughput: deque[float] = field(default_factory=lambda: deque(maxlen=POINTS))
    #: The result of the last action, or the error of a broken queue.
    message: str = ""
    message_at: float = 0.0
    #: Increases with every poll and action.
    revision: int = 0

    @property
    def workers(self) -> list[dict[str, Any]]:
        return workers_of(self.masters)


class Poller(threading.Thread):
    """Refreshes a snapshot every `every_s` seconds and runs actions between polls.

    `local` returns the status of this host's master. It is used while the store is unavailable.
    """

    def __init__(
        self,
        store: Store,
        url: str,
        every_s: float,
        local: Callable[[], dict[str, Any] | None],
        *,
        settings: Settings | None = None,
        read_outboxes: Callable[[], Sequence[OutboxStatus]] = tuple,
    ) -> None:
        super().__init__(name="batchq-poller", daemon=True)
        self.snapshot = Snapshot(masked(url), store.traits.kind)
        #: If set, each poll reads one more page of these dead jobs.
        self.reading: DeadJobs | None = None
        self._store = store
        self._every_s = every_s
        self._local = local
        self._actions: queue.SimpleQueue[Action | None] = queue.SimpleQueue()
        self._queues_at = self._masters_at = self._due_at = 0.0
        self._next_queue = self._next_due = 0
        self._last_sample: tuple[float, int] | None = None
        self._spent = 0.0
        self._settings = settings or Settings()
        self._recovery = Recovery(self._settings)
        self._read_outboxes = read_outboxes
        self._broken: dict[str, str] = {}
        self._unavailable: dict[str, QueueUnavailable] = {}
        #: The rest of the current round of checks that read, the latest findings, and when the next round may start.
        self._steps: deque[Step] = deque()
        self._findings: dict[Step, list[Finding]] = {}
        self._checks_at = 0.0
        #: Worker id -> (report time, CPU time, CPU percentage).
        self._cpu: dict[str, tuple[int, int, float | None]] = {}

    def submit(self, action: Action) -> None:
        self._actions.put(action)

    def stop(self) -> None:
        self._actions.put(None)

    def run(self) -> None:
        due = 0.0
        while True:
            try:
                action = self._actions.get(timeout=max(0.0, due - SYSTEM.monotonic()))
            except queue.Empty:
                due = self.poll() + SYSTEM.monotonic()
                continue
            if action is None:
                return
            self._do(action)
            # Poll soon, so that the effect of the action is visible.
            due = min(due, SYSTEM.monotonic() + 0.1)

    def _do(self, action: Action) -> None:
        try:
            message = action(self._store)
        except BatchqError as error:
            message = str(error)
        if message:
            self.snapshot.message, self.snapshot.message_at = message, SYSTEM.monotonic()
        self.snapshot.revision += 1

    def poll(self) -> float:
        """Refresh the snapshot once, and return the seconds to wait before the next poll."""
        snapshot = self.snapshot
        self._spent = 0.0
        try:
            self._read_store()
            snapshot.down_since = None
        except StoreError as error:
            if snapshot.down_since is None:
                snapshot.down_since = SYSTEM.monotonic()
            snapshot.error = str(error)
            snapshot.version = ""
            self._masters_at = self._queues_at = 0.0
            self._last_sample = None
            snapshot.problems = []
            self._findings.clear()
            self._checks_at = 0.0
            self._recovery.record_outage()
            if (local := self._local()) is not None:
                self._set_masters([local], by_socket=True)
        snapshot.revision += 1
        return max(self._every_s, self._spent / BUDGET)

    def _read_store(self) -> None:
        store, snapshot, now = self._store, self.snapshot, SYSTEM.monotonic()
        if not snapshot.version:
            snapshot.version = store.info().version
            self._spent += 1
        lists = SharedLists(store, set(snapshot.queues))
        if now >= self._queues_at:
            snapshot.unread.pop(QUEUE_LIST, None)
            snapshot.queues = {name: snapshot.queues.get(name) or _unread(name) for name in lists.queues}
            self._spent += QUEUES
            self._queues_at = now + QUEUES_S
        if now >= self._masters_at:
            snapshot.unread.pop(POOLS, None)
            self._set_masters(self._with_progress(lists.masters or []), by_socket=False)
            self._spent += MASTERS
            self._masters_at = now + MASTERS_S
        snapshot.unread |= {what: error for what, error in lists.unread.items() if what in (POOLS, QUEUE_LIST)}
        self._read_queues()
        self._find_problems()
        self._sample_throughput()
        with self._reporting_damage():
            self._read_due_time()
        if self.reading is not None and not self.reading.complete:
            self.reading.read_page(store)
            self._spent += PAGE

    @contextmanager
    def _reporting_damage(self, name: str = "") -> Iterator[None]:
        """Report an error that affects one queue as a message, so that the other queues are still read."""
        try:
            yield
        except QueueUnavailable as error:
            if name:
                self._unavailable[name] = error
                self.snapshot.queues[name] = _unread(name)
        except (StoreCorrupt, StoreVersion) as error:
            self.snapshot.message, self.snapshot.message_at = str(error), SYSTEM.monotonic()
            if name:
                self._broken[name] = str(error)

    def _find_problems(self) -> None:
        """Run the checks that cost nothing, and the next few of those that read."""
        snapshot, now = self.snapshot, SYSTEM.monotonic()
        inspection = self._new_inspection()
        if not self._steps and now >= self._checks_at:
            self._steps.extend(plan(snapshot.queues, reads=True))
            self._checks_at = now + READ_INTERVAL_S
        self._run_next_checks(inspection)
        # A costly check delays the next round of checks. It must not freeze the queues and workers.
        self._spent += min(inspection.commands, CHECK_COMMANDS)
        self._checks_at += inspection.commands / (BUDGET * CHECK_SHARE)
        current = (found for step, found in self._findings.items() if _has_its_stats(step, inspection))
        snapshot.problems = list_problems(inspection, chain.from_iterable(current))
        snapshot.is_checked = snapshot.is_checked or not self._steps

    def _new_inspection(self) -> Inspection:
        snapshot = self.snapshot
        broken = {name: error for name, error in self._broken.items() if name in snapshot.queues}
        seen = {name: one.stats for name, one in snapshot.queues.items() if one.seen}
        stats = {name: one for name, one in seen.items() if name not in broken}
        inspection = Inspection(self._store, self._settings, snapshot.masters, stats, broken, self._read_outboxes)
        inspection.unavailable = {name: error for name, error in self._unavailable.items() if name in snapshot.queues}
        inspection.unread = snapshot.unread
        inspection.awaits_pools = self._recovery.is_in_progress
        return inspection

    def _run_next_checks(self, inspection: Inspection) -> None:
        """Run planned checks, and keep their findings, until they have sent `CHECK_COMMANDS` commands."""
        while self._steps and inspection.commands < CHECK_COMMANDS:
            step = self._steps[0]
            if _has_its_stats(step, inspection):
                self._findings[step] = step.run(inspection)
            elif step.queue in self.snapshot.queues and step.queue not in inspection.broken | self._unavailable:
                break  # The queue's statistics have not been read yet.
            self._steps.popleft()

    def _with_progress(self, masters: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Add the progress, as text, to each worker whose job has run for at least a second."""
        busy: dict[str, list[dict[str, Any]]] = {}
        for master in masters:
            for worker in master.get("workers", []):
                if worker.get("job") and worker.get("queue") and worker.get("running_ms", 0) >= 1000:
                    busy.setdefault(worker["queue"], []).append(worker)
        for name, workers in busy.items():
            self._spent += STATS
            with self._reporting_damage():
                records = self._store.checkpoints(name, [worker["job"] for worker in workers])
                for worker, record in zip(workers, records, strict=True):
                    worker["progress"] = str(parse_checkpoint(record).progress or "")
        return masters

    def _set_masters(self, masters: list[dict[str, Any]], *, by_socket: bool) -> None:
        """Store the masters' reports, adding each worker's CPU use since the previous report."""
        before, self._cpu = self._cpu, {}
        for master in masters:
            at = master.get("at_ms", 0)
            for worker in master.get("workers", []):
                spent, (then, old, percent) = worker.get("cpu_ms", 0), before.get(worker["id"], (at, 0, None))
                if at > then:
                    percent = max(0.0, (spent - old) * 100 / (at - then))
                worker["cpu"] = percent
                self._cpu[worker["id"]] = (at, spent, percent)
        snapshot = self.snapshot
        snapshot.masters, snapshot.masters_at, snapshot.by_socket = masters, SYSTEM.monotonic(), by_socket

    def _read_queues(self) -> None:
        """Read queues in rotation until the budget is used, and at least one."""
        queues = list(self.snapshot.queues.values())
        for _ in queues:
            current = queues[self._next_queue % len(queues)]
            self._next_queue += 1
            self._broken.pop(current.name, None)
            self._unavailable.pop(current.name, None)
            with self._reporting_damage(current.name):
                current.update(self._store.stats(current.name), SYSTEM.monotonic())
            self._spent += STATS
            if not current.stats.counts["delayed"]:
                current.due_at = None
            if self._spent + STATS > BUDGET * self._every_s:
                break

    def _read_due_time(self) -> None:
        """Read the next due time of one queue, in rotation."""
        waiting = [one for one in self.snapshot.queues.values() if one.stats.counts["delayed"]]
        now = SYSTEM.monotonic()
        if not waiting or now < self._due_at:
            return
        self._next_due += 1
        current = waiting[self._next_due % len(waiting)]
        jobs = self._store.jobs(current.name, State.DELAYED, limit=1).jobs
        is_timed = jobs and not jobs[0].waits_indefinitely
        current.due_at = now + (jobs[0].since_ms - self._store.now_ms()) / 1000 if is_timed else None
        self._spent += PAGE
        self._due_at = now + DUE_S

    def _sample_throughput(self) -> None:
        queues = self.snapshot.queues.values()
        if not all(one.seen for one in queues):
            self._last_sample = None
            return
        now, done = SYSTEM.monotonic(), sum(one.stats.totals["completed"] for one in queues)
        if self._last_sample is not None:
            then, before = self._last_sample
            self.snapshot.throughput.append(max(0.0, (done - before) / max(0.001, now - then)))
        self._last_sample = (now, done)


def _unread(name: str) -> QueueHealth:
    stats = QueueStats(False, {state.value: 0 for state in COUNTED}, dict.fromkeys(TOTALS, 0), 0)
    return QueueHealth(name, stats)


def _has_its_stats(step: Step, inspection: Inspection) -> bool:
    """Return whether the inspection has the statistics of a check's queue, or the check is about no queue."""
    return not step.queue or step.queue in inspection.stats
