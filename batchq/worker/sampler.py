"""Samples the stacks of a worker's long jobs, and writes their places to the scoreboard.

A thread does this while it has the GIL, so it needs no signal, and the jobs execute no code for it.

The pauses are exponentially distributed, so no rhythm of a job can match them. A C call that holds the GIL delays a
sample until it returns, and the job is then still on the same line. That sample also counts for its delay.

A job gives up the GIL after Python's switch interval, or at its next I/O. So a loop that computes for 2 ms between two
writes would always be seen writing. The thread therefore sleeps once more, briefly, with a much shorter interval.
"""

import random
import sys
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import NamedTuple

from batchq.core.util import collection, switch_interval
from batchq.core.util.clock import monotonic_ns
from batchq.core.util.forks import Stage, on_fork
from batchq.system.scoreboard import Sample, ScoreboardEntry, Slot
from batchq.worker.frames import Call, label, split_calls
from batchq.worker.threads import register_thread

#: The byte with which the master asks for a sample of every running job, however short.
REQUEST = b"@"
#: A job is sampled once it has run for this long.
LONG_S = 1.0
#: The mean pause between samples. It grows if the samples would take more than MAX_CPU_SHARE of a core.
PAUSE_S, MAX_CPU_SHARE = 0.1, 0.005
#: How many calls, functions with a share, and lines of such a function are reported.
MAX_CALLS, MAX_SHARES, MAX_LINES = 5, 4, 3
#: The time of further functions counts only towards an attempt's total.
MAX_FUNCTIONS = 200
#: The longest brief sleep, which is twice Python's switch interval.
_MAX_BRIEF_S = 0.01

#: Both are held. A request releases the first, and nothing releases the second.
_request, _no_request = threading.Lock(), threading.Lock()
_request.acquire()
_no_request.acquire()


def request_sample() -> None:
    # An earlier request may still be waiting.
    with suppress(RuntimeError):
        _request.release()


class Sighting(NamedTuple):
    """A running handler call."""

    entry: ScoreboardEntry
    number: int
    started_ns: int
    handler_module: str
    #: Innermost first.
    calls: list[Call]


class Profile:
    """The seconds that one handler call has spent in each function, by line. A library's time is its caller's."""

    def __init__(self) -> None:
        self._total_s = 0.0
        self._functions: dict[tuple[str, str], dict[int, float]] = {}

    def add(self, call: Call, seconds: float) -> None:
        self._total_s += seconds
        key = call.function, call.path
        if key in self._functions or len(self._functions) < MAX_FUNCTIONS:
            lines = self._functions.setdefault(key, {})
            lines[call.line] = lines.get(call.line, 0.0) + seconds

    def sample(self, calls: list[Call], library: Call | None) -> Sample:
        totals = sorted(((sum(lines.values()), key) for key, lines in self._functions.items()), reverse=True)
        times = [(self._label(key, seconds), seconds) for seconds, key in totals[:MAX_SHARES]]
        shown = list(map(str, calls[:MAX_CALLS]))
        return Sample(monotonic_ns(), shown, library.dotted_name if library else "", times, self._total_s)

    def _label(self, key: tuple[str, str], total_s: float) -> str:
        """Name a function with its busiest line, and the others that take a fifth of its time."""
        lines = self._functions[key]
        busiest, *others = sorted(lines, key=lines.__getitem__, reverse=True)[:MAX_LINES]
        shown = [busiest, *(line for line in others if lines[line] >= total_s / 5)]
        return label(*key, ",".join(map(str, shown)))


class Sampler:
    """`find` returns the handler calls that started before a time on the monotonic clock."""

    def __init__(self, slot: Slot, find: Callable[[int], Iterable[Sighting]]) -> None:
        self._slot = slot
        self._find = find
        # The application may have seeded the shared generator.
        self._random = random.Random()
        #: By the number of the handler call.
        self._profiles: dict[int, Profile] = {}

    def start(self) -> None:
        """Call this in the main thread, with signals blocked."""
        register_thread()
        self._slot.set_thread(threading.get_ident())
        on_fork(Stage.WORKER, in_child=collection.resume)
        on_fork(Stage.WORKER, in_child=switch_interval.end_sample)
        threading.Thread(target=self._run, name="batchq-sampler", daemon=True).start()

    def _run(self) -> None:
        mean_s, cost_s = PAUSE_S, 0.0
        try:
            while True:
                due_ns = monotonic_ns() + int(self._next_pause_s(mean_s) * 1e9)
                is_requested = self._wait(due_ns)
                cpu_s = time.thread_time()
                # After a longer delay, a C call has held the GIL, or several threads compete for it.
                if self._profiles and monotonic_ns() - due_ns < _MAX_BRIEF_S * 1e9:
                    due_ns = _interrupt_after(self._random.uniform(0, _MAX_BRIEF_S))
                late_s = max(0, monotonic_ns() - due_ns) / 1e9
                self.sample(mean_s + late_s, min_age_s=0 if is_requested else LONG_S)
                # A single slow sample may have met page faults.
                earlier_cost_s, cost_s = cost_s, time.thread_time() - cpu_s
                mean_s = max(PAUSE_S, min(earlier_cost_s, cost_s) / MAX_CPU_SHARE)
        finally:
            self._slot.expect_sample(0)
            collection.resume()

    def _next_pause_s(self, mean_s: float) -> float:
        # The part of a pause that saves CPU time varies less, so that no place gets very old.
        if not self._profiles:
            return LONG_S / 2
        return PAUSE_S * self._random.expovariate() + (mean_s - PAUSE_S) * self._random.uniform(0.5, 1.5)

    def _wait(self, due_ns: int) -> bool:
        """Wait until that time. Returns True if the master has asked for a sample earlier."""
        # Each thread that computes may get the GIL before this one, several times.
        turns_s = 4 * threading.active_count() * sys.getswitchinterval()
        self._slot.expect_sample(due_ns + int(turns_s * 1e9))
        return _is_requested_before(due_ns)

    def sample(self, seconds: float, *, min_age_s: float) -> None:
        """Count `seconds` for the place of each job that has run for `min_age_s`."""
        now_ns, profiles = monotonic_ns(), {}
        for job in self._find(now_ns - int(min_age_s * 1e9)):
            profile = profiles[job.number] = self._profiles.get(job.number) or Profile()
            calls, library = split_calls(job.calls, job.handler_module)
            if calls:
                profile.add(calls[0], min(seconds, (now_ns - job.started_ns) / 1e9))
                job.entry.set_sample(job.number, profile.sample(calls, library))
        self._profiles = profiles


def _interrupt_after(seconds: float) -> int:
    """Sleep, and then take the GIL without waiting for a job's next I/O. Return when the sleep should have ended."""
    due_ns = monotonic_ns() + int(seconds * 1e9)
    switch_interval.begin_sample()
    _sleep(_no_request, seconds)
    switch_interval.end_sample()
    return due_ns


def _is_requested_before(due_ns: int) -> bool:
    wait_ns = due_ns - monotonic_ns()
    return wait_ns > 0 and _sleep(_request, wait_ns / 1e9)


def _sleep(lock: threading.Lock, seconds: float) -> bool:
    """Let other threads collect garbage meanwhile. Unlike a queue, a lock allocates nothing that would start that."""
    collection.resume()
    is_released = lock.acquire(True, seconds)
    collection.postpone()
    return is_released
