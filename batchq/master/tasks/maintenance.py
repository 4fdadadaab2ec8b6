"""The master's store tasks, apart from leases and the inbox: due jobs, retention and reports."""

import contextlib
import selectors
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import partial
from math import ceil, inf

from batchq.client.overrides import Declared, unused_overrides
from batchq.core.settings.config import Settings
from batchq.core.storage.store import Store, Waiter
from batchq.core.util.clock import monotonic, wall_ms
from batchq.errors import StoreError
from batchq.job import Heartbeat, random_name
from batchq.master.pool import Pool
from batchq.master.tasks.base import LOG_AGAIN_S, SLICE_S, Access, Sliced, Task
from batchq.stores.maintenance import delete_old, discard_in_slices, sweep

#: A pool with up to this many queues asks about all of them in every sweep.
FEW_QUEUES = 20
#: How many queues without known work a sweep asks about.
IDLE_PER_SWEEP = 4
#: The interval between deletions of old jobs, and between visits that delete an idle queue's expired bookkeeping.
RETENTION_S = 60.0
#: After the host has slept for this long, the callers of maps get as long to renew their leases.
WAKE_S = 15.0
PUBLISH_S, STATUS_TTL_MS = 5.0, 15_000


class Sweeper(Task):
    """Promotes due jobs, ends overdue ones, and lets other tasks visit each queue.

    A queue is visited when its next job is due, when the store sends a notification for it, and by a periodic sweep.
    The sweep asks the store about the queues that had work lately and a few of the others in turn, and visits those
    that have work now. lua/lib/work.lua lists the kinds of work.

    On Redis, only a few masters wake for each due time. The sweeps of the others find the job if those fail.
    """

    def __init__(self, access: Access, pool: Pool, queues: Sequence[str], interval_s: float, *, on_dead: bool) -> None:
        self._access = access
        self._pool = pool
        self._served = dict.fromkeys(queues).keys()
        self._rotation = deque(queues)
        self._visited_at = dict.fromkeys(queues, -inf)
        self._interval_s = interval_s
        self._on_dead = on_dead
        self._name = random_name(8)
        self._sweep_at = 0.0
        self._with_work: set[str] = set()
        #: When the next delayed job of a queue is due.
        self._timers: dict[str, float] = {}
        #: The queues to visit now, in order, and whether `visitors` visit them too.
        self._waiting: dict[str, bool] = {}
        #: The remaining slices of deleting each abandoned batch, by its queue and id.
        self._discards: dict[tuple[str, str], Iterator[None]] = {}
        #: How far the wall clock is ahead of the monotonic clock, and when the host last woke from a sleep.
        self._clock_offset_ms = wall_ms(0)
        self._woke_at = -inf
        #: The tasks whose `serve_queue` is called in a visit.
        self.visitors: Sequence[Task] = ()
        access.on_recovery.append(self.visit)

    def on_heartbeat(self, queue: str, beat: Heartbeat) -> None:
        if not beat.has_work:
            self._with_work.discard(queue)
        elif queue in self._served and queue not in self._with_work:
            self._with_work.add(queue)
            self.visit([queue])

    def visit(self, queues: Iterable[str]) -> None:
        self._waiting.update((queue, True) for queue in queues if queue in self._served)

    def on_notification(self, queues: Iterable[str]) -> None:
        notified = list(queues)
        self.visit(notified)
        for task in self.visitors:
            task.on_notification(notified)

    def run_visitors(self, queue: str) -> bool:
        """Return whether any visitor has more to do."""
        return sum(task.serve_queue(queue) for task in self.visitors) > 0

    def active_queues(self) -> Collection[str]:
        """Return the queues that may have work."""
        if len(self._served) <= FEW_QUEUES:
            return self._served
        return self._with_work | ({run.queue for child in self._pool for run in child.last_runs()} & self._served)

    def due_at(self) -> float:
        return 0.0 if self._waiting or self._discards else min([self._sweep_at, *self._timers.values()])

    def _notice_sleep(self) -> None:
        """Record the time if the host has just woken up. The monotonic clock stands still while the host sleeps."""
        before_ms = self._clock_offset_ms
        self._clock_offset_ms = wall_ms(0)
        if self._clock_offset_ms - before_ms > WAKE_S * 1000:
            self._woke_at = monotonic()

    def run(self) -> None:
        self._notice_sleep()
        now = monotonic()
        for queue in [queue for queue, due_at in self._timers.items() if due_at <= now]:
            del self._timers[queue]
            self._waiting.setdefault(queue, False)
        # Known work goes first, because asking a distant store for more can take the whole slice.
        self._visit_waiting(now + SLICE_S)
        if now >= self._sweep_at:
            self._sweep_at = now + self._interval_s
            self._find_work(now)
            self._visit_waiting(now + SLICE_S)
        self._continue_discards(now + SLICE_S)

    def _find_work(self, now: float) -> None:
        candidates = dict.fromkeys(self.active_queues())
        unvisited = []
        for _ in range(IDLE_PER_SWEEP):
            self._rotation.rotate(-1)
            queue = self._rotation[-1]
            candidates[queue] = None
            if now - self._visited_at[queue] >= RETENTION_S:
                unvisited.append(queue)
        # Looking ahead sets the timer of a job whose notification went to another master.
        due_queues = partial(self._access.store.due_queues, within_ms=ceil(1000 * self._interval_s))
        self.visit(self._access.narrow(due_queues, candidates))
        for queue in unvisited:
            self._waiting.setdefault(queue, False)

    def _visit_waiting(self, until: float) -> None:
        while self._waiting and monotonic() < until:
            queue = next(iter(self._waiting))
            self._visited_at[queue] = monotonic()
            # After a failure, the next sweep tries again.
            if self._waiting.pop(queue) and self._access.attempt(partial(self.run_visitors, queue), queue):
                self._waiting[queue] = True
            self._access.attempt(partial(self._sweep, queue), queue)

    def _sweep(self, queue: str) -> None:
        swept = sweep(self._access.store, queue, on_dead=self._on_dead, discard=self._begin_discard, master=self._name)
        if swept.has_more:
            self._waiting.setdefault(queue, False)
        elif swept.is_left_to_others:
            self._with_work.add(queue)
        elif swept.next_in_ms is not None:
            self._timers[queue] = monotonic() + swept.next_in_ms / 1000

    def _begin_discard(self, store: Store, queue: str, batch_id: str) -> None:
        self._notice_sleep()
        if monotonic() < self._woke_at + WAKE_S:
            return
        slices = self._access.attempt_slices(discard_in_slices(store, queue, batch_id), queue)
        self._discards.setdefault((queue, batch_id), slices)

    def _continue_discards(self, until: float) -> None:
        for key, slices in list(self._discards.items()):
            for _ in slices:
                if monotonic() >= until:
                    return
            del self._discards[key]


class Notifications(Task):
    """Waits in the selector for the store to report an earlier due time or a new workflow event."""

    def __init__(
        self,
        access: Access,
        queues: Sequence[str],
        selector: selectors.BaseSelector,
        notify: Callable[[Iterable[str]], None],
    ) -> None:
        self._access = access
        self._queues = queues
        self._selector = selector
        self._notify = notify
        self._waiter: Waiter | None = None
        self._fd: int | None = None
        self._retry_at = 0.0

    def run(self) -> None:
        fd = self._access.attempt(self._arm) if monotonic() >= self._retry_at else None
        if fd != self._fd:
            self._unregister()
            if fd is not None:
                self._selector.register(fd, selectors.EVENT_READ, self._on_readable)
                self._fd = fd

    def unwatched(self) -> Collection[str]:
        """Return the queues that need polling: their notifications cannot arrive, and a sweep may skip them."""
        if len(self._queues) <= FEW_QUEUES:
            return ()
        return self._queues if self._waiter is None or monotonic() < self._retry_at else self._waiter.unwatched

    def _arm(self) -> int:
        self._waiter = self._waiter or self._access.store.timer_waiter(self._queues)
        self._waiter.arm()
        return self._waiter.fileno()

    def _on_readable(self, mask: int) -> None:
        # Taking the notification may close the descriptor, and its number may be reused.
        self._unregister()
        try:
            notified = self._waiter.take() if self._waiter is not None else ()
        except StoreError as error:
            # The sweeps find what is due meanwhile.
            self._retry_at = monotonic() + LOG_AGAIN_S
            self._access.report(error)
        else:
            self._notify(notified)

    def _unregister(self) -> None:
        if self._fd is not None:
            with contextlib.suppress(KeyError, ValueError, OSError):
                self._selector.unregister(self._fd)
            self._fd = None

    def before_reload(self) -> None:
        self.close()

    def close(self) -> None:
        """Stop waiting until the next `run`."""
        self._unregister()
        self.close_in_child()

    def close_in_child(self) -> None:
        if self._waiter is not None:
            self._waiter.close()
            self._waiter = None


class Retention(Sliced):
    """Deletes expired results and old dead jobs."""

    def __init__(self, access: Access, queues: Sequence[str], settings: Settings) -> None:
        super().__init__(RETENTION_S)
        self._access = access
        self._queues = queues
        self._delete = partial(
            delete_old, access.store, dead_keep_ms=settings.dead_keep_ms, dead_limit=settings.dead_limit
        )
        access.on_recovery.append(lambda queues: self.start_in(0))

    def slices(self) -> Iterator[None]:
        for queue in self._queues:
            yield from self._access.attempt_slices(self._delete(queue), queue)


class OverrideCheck(Sliced):
    """Warns, once for each queue, of the overrides that this code's limits do not match."""

    runs_while_stopping = False

    def __init__(self, access: Access, queues: Sequence[str], declared: Sequence[Declared]) -> None:
        super().__init__(RETENTION_S)
        self._access = access
        self._unchecked = set(queues)
        self._declared = declared

    def slices(self) -> Iterator[None]:
        for queue in sorted(self._unchecked):
            yield self._access.attempt(partial(self._check, queue), queue)

    def _check(self, queue: str) -> None:
        for mistake in unused_overrides(self._access.store, queue, self._declared):
            mistake.log(queue=queue)
        self._unchecked.remove(queue)


class Publisher(Sliced):
    """Stores the master's status for `batchq workers` and the dashboard."""

    def __init__(self, access: Access, master_id: str, status: Callable[[], dict[str, object]]) -> None:
        super().__init__(PUBLISH_S)
        self._access = access
        self._publish = partial(access.store.publish, master_id)
        self._status = status
        access.on_recovery.append(lambda queues: self.start_in(0))

    def slices(self) -> Iterator[None]:
        yield self._access.attempt(partial(self._publish, self._status(), STATUS_TTL_MS))

    def before_stop(self) -> None:
        """Publish at once, so that a pool that replaces this one does not warn of its old code."""
        self.start_in(0)

    def close(self) -> None:
        self._access.attempt(partial(self._publish, {}, 0))
