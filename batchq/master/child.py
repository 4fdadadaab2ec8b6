"""One worker process as the master sees it: what it runs, how it is signaled, and how it ended."""

import contextlib
import os
import signal
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import psutil

from batchq.core.settings.dedicated import MAIN
from batchq.core.util.clock import monotonic, monotonic_ns
from batchq.integrations import multiprocessing
from batchq.integrations.numeric import numba_uses_gnu_openmp
from batchq.master.places import with_last_place
from batchq.stores.recovery import Death
from batchq.system import scoreboard
from batchq.system.memory import hint
from batchq.system.scoreboard import HandlerCall, ScoreboardEntry, Slot
from batchq.worker import sampler, wakeups
from batchq.worker.base import DESCRIPTORS_CLOSED, ORDER_SIGNAL
from batchq.worker.frames import Call

#: How long the master waits for a sample before it kills a worker for its memory or a time limit.
SAMPLE_WAIT_S = 0.05


@dataclass(slots=True)
class Child:
    """One worker process. Times are on the monotonic clock."""

    pid: int
    #: The number of its scoreboard slot.
    place: int
    slot: Slot
    forked_at: float
    #: The file to which it writes its stacks, and the pipe through which the master requests them or wakes it.
    stacks_fd: int = -1
    requests_fd: int = -1
    #: Its number for the app. Unlike `place`, a replacement takes it over while this worker is still leaving.
    index: int = 0
    #: The name and the concurrency that its group had at the fork.
    group: str = MAIN
    concurrency: int = 1
    #: Why the master killed it, if it did.
    killed_for: Death | None = None
    #: The number of the run for which the master killed it.
    culprit: int | None = None
    #: When each run was asked to stop, by the run's number.
    interrupted_at: dict[int, float] = field(default_factory=dict)
    #: It was asked to exit after its current jobs.
    retiring: bool = False
    #: When it is killed if it is still there and idle.
    kill_at: float | None = None
    #: When the master first saw it in its stop hooks.
    stop_hooks_since: float | None = None
    #: Its stop hooks have run for longer than `grace`, so its replacement does not wait for them.
    is_slow_to_stop: bool = False
    #: It was forked before the last reload.
    is_old: bool = False
    #: The id under which it was reaped while it was suspended.
    reaped_as: str = ""
    #: It is still booting after `boot_timeout`.
    boot_overdue: bool = False
    #: By thread, its calls just before the master killed it, if it was unable to sample them.
    last_stacks: dict[int, list[Call]] = field(default_factory=dict)

    def close(self) -> None:
        for fd in (self.stacks_fd, self.requests_fd):
            if fd >= 0:
                os.close(fd)

    @property
    def is_up(self) -> bool:
        """Whether it has registered and begun to claim."""
        return self.slot.state != scoreboard.BOOTING

    @property
    def is_recycling(self) -> bool:
        """Whether it has decided by itself to exit after its current jobs."""
        return self.slot.state == scoreboard.STOPPING or (self.is_slow_to_stop and not self.retiring)

    @property
    def is_leaving(self) -> bool:
        return self.retiring or self.is_recycling

    def runs(self) -> list[HandlerCall]:
        """Return the handler calls that are in progress."""
        return [run for _, run in self.slot.in_progress()]

    def runs_at_death(self) -> list[HandlerCall]:
        """Return the calls that were in progress, each with its last place."""
        return [with_last_place(entry, run, self.slot, self.last_stacks) for entry, run in self.slot.in_progress()]

    def intact_runs(self) -> list[HandlerCall]:
        """Return the calls in progress, except those whose record is only partly written."""
        return [run for run in self.runs() if not run.torn]

    def timed_out_runs(self) -> tuple[HandlerCall, ...]:
        """Return the interrupted calls that are still in progress, and past their time limit.

        A call that never received its interrupt may only have waited for a job that blocked the whole worker.
        """
        now_ns = monotonic_ns()
        numbers = {self.culprit, *(entry.heard for entry, _ in self.slot.in_progress())}
        interrupted = [run for run in self.runs_at_death() if run.number in numbers]
        return tuple(run for run in interrupted if 0 < run.timeout_ms * 1_000_000 < now_ns - run.started_ns)

    def last_runs(self) -> tuple[HandlerCall, ...]:
        """Return the latest run of each concurrency slot, even if its handler has returned."""
        entries = self.slot.entries() or [self.slot]
        return tuple(run for entry in entries if (run := entry.run()) is not None)

    def wake(self) -> None:
        """Make the worker read its scoreboard slot, without disturbing a handler."""
        self._send(wakeups.REQUEST)

    def _send(self, request: bytes) -> None:
        # The pipe is only full or closed if the worker is suspended or has exited.
        with contextlib.suppress(OSError):
            os.write(self.requests_fd, request)

    def wait_for_sample(self) -> bool:
        """Have the worker record where its jobs are, even the short ones. Return whether it has done so in time."""
        due_ns, deadline = self.slot.sample_due_ns, monotonic() + SAMPLE_WAIT_S
        self._send(sampler.REQUEST)
        while due_ns and self.slot.sample_due_ns == due_ns and monotonic() < deadline:
            time.sleep(0.001)
        return self.slot.sample_due_ns != due_ns

    def signal_interrupt(self) -> None:
        """Make the worker act on an interrupt request."""
        signal_one(self.pid, ORDER_SIGNAL)

    def interrupt(self, entry: ScoreboardEntry, run: HandlerCall, request: int) -> None:
        """Send TIMED_OUT, CANCEL or INTERRUPT to one run."""
        self.interrupted_at[run.number] = monotonic()
        # The call may end without a traceback.
        self._send(sampler.REQUEST)
        entry.request_interrupt(run.number, request)
        self.signal_interrupt()

    def retire(self) -> None:
        """Ask the worker to exit after its current jobs."""
        self.retiring = True
        self.slot.request_stop()
        self.wake()
        if not self.slot.worker:
            # It may still be importing the app. It has run no job, and will start none.
            signal_one(self.pid, signal.SIGTERM)

    def kill(self, death: Death) -> None:
        """Kill the worker and the processes that its handlers started."""
        kill_workers([self], death)


@dataclass(slots=True)
class DeadWorker:
    """A worker that has not been reaped on every queue yet."""

    worker: str
    death: Death
    #: The handler calls that its death concerns.
    runs: tuple[HandlerCall, ...]
    #: False if it exited normally or never began to claim. Then only its leases are left, which expire by themselves.
    may_hold_jobs: bool = True
    #: If the master killed it, all the calls that had timed out by then.
    timed_out: tuple[HandlerCall, ...] = ()
    reaped_on: set[str] = field(default_factory=set)
    was_tried: bool = False
    #: The number of consecutive tries that met an error, and when the next is due.
    failures: int = 0
    retry_at: float = 0.0


def death_of(code: int, peak_bytes: int = 0, by_kernel: bool | None = None) -> Death:
    """Describe a worker's exit. `by_kernel` tells whether a SIGKILL was for lack of memory, if that is known."""
    peak = f"; peak memory {peak_bytes >> 20} MiB" if peak_bytes else ""
    if code == DESCRIPTORS_CLOSED:
        return Death("crashed", f"the worker ended with exit code {code}: a job closed its file descriptors{peak}")
    if code >= 0:
        return Death("crashed", f"the worker ended with exit code {code}{peak}")
    # Most real-time signals have no name.
    name = signal.Signals(-code).name if -code in set(signal.Signals) else str(-code)
    if -code == signal.SIGKILL:
        name += hint(by_kernel)
    elif -code == signal.SIGTERM and numba_uses_gnu_openmp():
        name += " (from another process, or from numba, whose threads began before the fork; start with --no-preload)"
    elif -code in (signal.SIGABRT, signal.SIGSEGV) and sys.platform == "darwin":
        name += (
            " (macOS's libraries can crash after a fork; start with OBJC_DISABLE_INITIALIZE_FORK_SAFETY=YES and "
            "no_proxy='*', or use a Linux container)"
        )
    return Death("crashed", f"the worker was killed by {name}{peak}")


def run_keys(runs: Sequence[HandlerCall]) -> dict[str, Any]:
    """Return the log keys that name the running job, or count the jobs if there are several."""
    if len(runs) != 1:
        return {"running": len(runs)} if runs else {}
    [run] = runs
    return {"queue": run.queue, "job": run.id, "token": run.token, "handler": run.handler}


def kill_workers(children: Sequence[Child], death: Death) -> None:
    if all(child.killed_for for child in children):
        return
    with multiprocessing.writes_paused() as is_paused:
        for child in children:
            child.killed_for = child.killed_for or death
            signal_group(child.pid, signal.SIGKILL)
        # Releasing a lock wakes only one waiting thread, which must not be that of a dying worker.
        deadline = monotonic() + 1
        while is_paused and monotonic() < deadline and not all(_has_ended(child.pid) for child in children):
            time.sleep(0.001)


def _has_ended(pid: int) -> bool:
    try:
        process = psutil.Process(pid)
        return bool(process.status() == psutil.STATUS_ZOMBIE and process.num_threads() <= 1)
    except psutil.Error:
        return True


def signal_one(pid: int, number: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, number)


def signal_group(pid: int, number: int) -> None:
    """Signal a worker and the processes that its handlers started."""
    try:
        os.killpg(pid, number)
    except ProcessLookupError, PermissionError:
        # The child does not lead a group yet. macOS raises PermissionError for a group of zombies.
        signal_one(pid, number)


def is_stopped(pid: int) -> bool:
    """Return whether a signal has suspended the process."""
    try:
        return bool(psutil.Process(pid).status() == psutil.STATUS_STOPPED)
    except psutil.Error:
        return False
