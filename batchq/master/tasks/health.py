"""The tasks that watch workers: time and memory limits, slow boots, and a group that claims nothing."""

import os
import random
from collections.abc import Callable, Collection, Iterable
from enum import Enum
from functools import partial
from math import inf

from batchq import log
from batchq.core.settings.config import Settings
from batchq.core.util.clock import monotonic, monotonic_ns
from batchq.errors import BatchqError
from batchq.master.application import AppDescription
from batchq.master.child import Child, run_keys
from batchq.master.group import Group
from batchq.master.pool import Pool, Shutdown
from batchq.master.tasks.base import SLICE_S, Access, Task
from batchq.master.tasks.stacks import Dumps, record_last_places
from batchq.stores.recovery import Death
from batchq.system import scoreboard
from batchq.system.scoreboard import HandlerCall, Scoreboard, ScoreboardEntry
from batchq.worker.recycle import rss_bytes

#: How often limits are checked while a run has one, and while such a run may begin.
ACTIVE_CHECK_S, IDLE_CHECK_S = 0.05, 0.25
#: How many times per period the watchdog looks for ready jobs. It acts only if it finds some every time.
WATCHDOG_CHECKS = 4


class LimitWatch(Task):
    """Interrupts a handler at its time limit. Kills a worker after `grace`, in slow stop hooks or at `max_rss_hard`."""

    def __init__(self, pool: Pool, shutdown: Shutdown, settings: Settings, app: AppDescription) -> None:
        self._pool = pool
        self._shutdown = shutdown
        self._settings = settings
        self._has_timeouts = settings.timeout_ms is not None or any(one.timeout_ms for one in app.handlers.values())
        self._is_active = False

    def due_at(self) -> float:
        if self._is_active or any(child.interrupted_at for child in self._pool):
            return monotonic() + ACTIVE_CHECK_S
        return monotonic() + IDLE_CHECK_S if self._has_timeouts or self._settings.max_rss_hard_bytes else inf

    def run(self) -> None:
        self._is_active = False
        self.check(self._pool)

    def check(self, children: Iterable[Child]) -> None:
        for child in children:
            running = child.slot.in_progress()
            if child.interrupted_at:
                numbers = {run.number for _, run in running}
                child.interrupted_at = {number: at for number, at in child.interrupted_at.items() if number in numbers}
            for entry, run in running:
                # A torn record is being written, and is complete by the next check.
                if not run.torn:
                    self._is_active |= run.timeout_ms > 0
                    self._enforce_time(child, entry, run)
            self._limit_stop_hooks(child)
            if self._settings.max_rss_hard_bytes:
                _enforce_memory(child, self._settings.max_rss_hard_bytes)
        # A call can have a timeout although its handler has none, and more such calls may follow.
        self._has_timeouts |= self._is_active

    def _limit_stop_hooks(self, child: Child) -> None:
        """Give them as long as a shutdown of the pool would."""
        if not child.slot.is_in_stop_hooks:
            child.stop_hooks_since = None
            return
        if child.stop_hooks_since is None:
            child.stop_hooks_since = monotonic()
        timeout_s = self._settings.shutdown_timeout_ms / 1000
        elapsed_s = monotonic() - child.stop_hooks_since
        if elapsed_s > self._settings.grace_ms / 1000:
            child.is_slow_to_stop = True
        is_late = elapsed_s > timeout_s + self._shutdown.last_grace_s
        if is_late and child.killed_for is None:
            text = f"killed: its stop hooks ran past shutdown_timeout ({timeout_s:g} s)"
            log.event("error", "killed", worker=child.slot.worker, why=text)
            child.kill(Death("crashed", text))

    def _enforce_time(self, child: Child, entry: ScoreboardEntry, run: HandlerCall) -> None:
        interrupted_at = child.interrupted_at.get(run.number)
        if interrupted_at is not None:
            if entry.heard != run.number:
                child.signal_interrupt()
            is_late = monotonic() - interrupted_at > self._settings.grace_ms / 1000
            # A shutdown kills the workers itself, without counting an attempt.
            if is_late and child.killed_for is None and not self._shutdown.has_interrupted:
                _kill_for(child, entry, run, self._settings.grace_ms)
        elif run.timeout_ms and monotonic_ns() - run.started_ns > run.timeout_ms * 1_000_000:
            log.event("warning", "timed_out", worker=child.slot.worker, **run_keys([run]))
            child.interrupt(entry, run, scoreboard.TIMED_OUT)


def _kill_for(child: Child, entry: ScoreboardEntry, run: HandlerCall, grace_ms: int) -> None:
    cancelled = entry.order()[1] == scoreboard.CANCEL
    is_overdue = run.timeout_ms and monotonic_ns() - run.started_ns > (run.timeout_ms + grace_ms) * 1_000_000
    if cancelled and run.on_thread and not is_overdue:
        # Killing the worker would harm the other jobs. This one ends by itself, or at its time limit.
        return
    child.culprit = run.number
    text = "killed: cancelled" if cancelled else f"killed: ran past its time limit of {run.timeout_ms / 1000:g} s"
    log.event("warning", "killed", worker=child.slot.worker, why=text, **run_keys([run]))
    record_last_places(child)
    child.kill(Death("failed" if cancelled else "timed_out", text))


def _enforce_memory(child: Child, max_bytes: int) -> None:
    rss = rss_bytes(child.pid)
    if rss > max_bytes and child.killed_for is None:
        text = f"killed: its memory of {rss >> 20} MiB was above max_rss_hard ({max_bytes >> 20} MiB)"
        log.event("error", "killed", worker=child.slot.worker, why=text, **run_keys(child.runs()))
        record_last_places(child)
        child.kill(Death("crashed", text))


class BootWatch(Task):
    """Logs each worker that does not finish booting, with its stacks. It is left running, as it may only be slow."""

    runs_while_stopping = False

    def __init__(self, pool: Pool, dumps: Dumps, timeout_ms: int, store_works: Callable[[], bool]) -> None:
        self._pool = pool
        self._dumps = dumps
        self._timeout_s = timeout_ms / 1000
        self._store_works = store_works
        self._store_failed_at = 0.0

    def run(self) -> None:
        now = monotonic()
        if not self._store_works():
            # Time spent waiting for the store does not count.
            self._store_failed_at = now
        for child in self._pool:
            was_overdue, since = child.boot_overdue, max(child.forked_at, self._store_failed_at)
            child.boot_overdue = not child.is_up and 0 < self._timeout_s < now - since
            if child.boot_overdue and child.retiring:
                child.kill(Death("stopped", "replaced before it finished booting"))
            elif child.boot_overdue and not was_overdue:
                log.event("error", "boot_timed_out", pid=child.pid, why=self._explain(child.pid))
                self._dumps.request([child])

    def check(self) -> None:
        """Raise BatchqError if a worker is overdue, or if none could start for as long."""
        for group in self._pool.groups:
            if self._timeout_s and group.is_down_for(self._timeout_s):
                raise BatchqError(f"No worker{group.label} could start for {self._timeout_s:g} s: {group.boot_error}")
        for child in self._pool:
            if child.boot_overdue and not child.is_up:
                raise BatchqError(self._explain(child.pid))

    def why_no_worker(self) -> str | None:
        """Return the problem of the first group that has one."""
        for group in self._pool.groups:
            if why := self._why_no_worker_in(group):
                return f"{why} (in a worker{group.label})" if group.label else why
        return None

    def _why_no_worker_in(self, group: Group) -> str | None:
        """Return None if a worker with the newest code is up, or if none has failed to boot or is overdue."""
        if any(child.is_up and not child.is_old for child in group):
            return None
        if any(child.boot_overdue for child in group):
            return f"the imports or start hooks have not returned after {self._timeout_s:g} s"
        return group.boot_error if group.boot_failures else None

    def _explain(self, pid: int) -> str:
        return (
            f"Worker {pid} has not finished booting after {self._timeout_s:g} s. "
            "Check the app's imports and on_worker_start hooks, and connect on first use instead. "
            "If they are only slow, raise --boot-timeout. "
            "With app.pool, start the pool before the program opens its own connections."
        )


class Remedy(Enum):
    """The watchdog's remedies. The value is the number of periods without a claim after which each is due."""

    #: The idle workers reconnect to the store.
    RECONNECT = 1.0
    #: They are replaced.
    REPLACE = 1.5
    #: The master exits, so that the service manager restarts it.
    GIVE_UP = 2.5


class Watchdog:
    """Decides what to do while jobs are ready, a worker is idle and nothing is claimed. A period of 0 disables it."""

    def __init__(self, period_s: float) -> None:
        self._period_s = period_s
        self.interval_s = period_s / WATCHDOG_CHECKS
        self._claimed = -1
        self._since = 0.0
        self._check_at = 0.0
        self._steps = list(Remedy)

    def check(self, now: float, claimed: int, *, some_idle: bool, is_ready: Callable[[], bool]) -> Remedy | None:
        """Return the next remedy if a group's idle workers claim none of the jobs that are ready, or else None.

        `claimed` is the group's total so far. `is_ready` queries the store, so it is called once per interval.
        """
        if not self._period_s:
            return None
        # Replacements get time to boot.
        is_replacing = Remedy.REPLACE not in self._steps
        if claimed != self._claimed or not (some_idle or is_replacing):
            self.reset(now, claimed)
        elif now >= self._check_at:
            self._check_at = now + self.interval_s
            if not is_ready():
                self.reset(now, claimed)
            elif self._steps and now - self._since >= self._steps[0].value * self._period_s:
                return self._steps.pop(0)
        return None

    def reset(self, now: float, claimed: int) -> None:
        self._claimed, self._since = claimed, now
        self._check_at = now + self.interval_s
        self._steps = list(Remedy)


class Stalls(Task):
    """Applies the watchdog's steps to one group. `queues` returns its queues that may have ready jobs."""

    runs_while_stopping = False

    def __init__(
        self,
        access: Access,
        group: Group,
        board: Scoreboard,
        queues: Callable[[], Collection[str]],
        give_up: Callable[[], None],
        *,
        period_s: float,
        grace_s: float,
    ) -> None:
        self._access = access
        self._group = group
        self._board = board
        self._queues = queues
        self._give_up = give_up
        self._watchdog = Watchdog(period_s)
        self._grace_s = grace_s
        self._ready: list[str] = []

    def due_at(self) -> float:
        return monotonic() + (self._watchdog.interval_s or inf)

    def run(self) -> None:
        now, idle = monotonic(), self._group.in_state(scoreboard.IDLE)
        for child in idle:
            if child.kill_at is not None and now >= child.kill_at and not child.killed_for:
                child.kill(Death("stopped", "replaced: it claimed nothing"))
        if self._board.quiet or self._access.outage_since is not None:
            self._watchdog.reset(now, self._group.claimed)
            return
        step = self._watchdog.check(now, self._group.claimed, some_idle=bool(idle), is_ready=self._find_ready)
        if step is None:
            return
        why = f"jobs are ready on {','.join(sorted(self._ready))}, {len(idle)} workers are idle, and none is claimed"
        log.event("error", "stalled", pid=os.getpid(), step=step.name.lower(), why=why)
        for child in idle:
            if step is Remedy.RECONNECT:
                child.slot.request_reconnect()
                child.wake()
            elif step is Remedy.REPLACE:
                child.retire()
                child.kill_at = now + self._grace_s
        if step is Remedy.GIVE_UP:
            self._give_up()

    def _find_ready(self) -> bool:
        """Look for queues with ready jobs for one slice of time, starting with those that had some last time."""
        others = self._access.narrow(self._access.store.ready_queues, set(self._queues()).difference(self._ready))
        random.SystemRandom().shuffle(others)
        candidates, self._ready = [*self._ready, *others], []
        until = monotonic() + SLICE_S
        for queue in candidates:
            if self._access.attempt(partial(self._is_ready, queue), queue):
                self._ready.append(queue)
            if monotonic() >= until:
                break
        return bool(self._ready)

    def _is_ready(self, queue: str) -> bool:
        [levels] = self._access.store.levels([queue])
        if not levels.pending or levels.is_paused:
            return False
        # Replacing workers would not help a broken queue.
        self._access.store.check_queue(queue)
        return True
