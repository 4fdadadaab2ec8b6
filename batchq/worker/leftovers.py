"""Ends the programs of interrupted attempts, and withholds their outcomes until then.

This runs in a thread beside the stop hooks. A hook can therefore close a pool or a browser that the attempt has
started, and a hook that hangs delays neither the end of the programs nor the retry.
"""

import os
import signal
import threading
import time
from collections.abc import Callable

from batchq.core.util.clock import monotonic
from batchq.job import Outcome
from batchq.system.subprocesses import Subprocess

#: The interval between searches for the programs.
CHECK_S = 0.05
#: The longest wait before SIGTERM. The handler may have sent one, and many programs abort their clean-up at the second.
MAX_TERM_DELAY_S = 5.0
#: How often programs are searched for and killed, because one may start another at the last moment.
KILL_ROUNDS = 5


class Leftovers:
    """`programs_since` returns the running programs that are younger than a time on the monotonic clock."""

    def __init__(self, started_ns: int, programs_since: Callable[[int], list[Subprocess]]) -> None:
        #: The start of the earliest attempt.
        self.started_ns = started_ns
        self.outcomes: list[Outcome] = []
        self._programs_since = programs_since
        self._known_pids: set[int] = set()
        self._have_ended = threading.Event()

    def start_ending(self, grace_s: float) -> None:
        """Call when no handler is running. The programs that the worker starts from now on are spared."""
        self._known_pids = {program.pid for program in self._programs_since(self.started_ns)}
        threading.Thread(target=self._end, args=[grace_s], name="batchq-leftovers", daemon=True).start()

    def wait(self) -> None:
        self._have_ended.wait()

    def _end(self, grace_s: float) -> None:
        began = monotonic()
        try:
            self._wait_until(began + min(grace_s / 2, MAX_TERM_DELAY_S))
            self._send(signal.SIGTERM)
            self._wait_until(began + grace_s)
            for _ in range(KILL_ROUNDS):
                self._send(signal.SIGKILL)
        finally:
            self._have_ended.set()

    def _wait_until(self, deadline: float) -> None:
        while self._find() and monotonic() < deadline:
            time.sleep(CHECK_S)

    def _send(self, number: int) -> None:
        for program in self._find():
            program.send_signal(number)

    def _find(self) -> list[Subprocess]:
        """Return the known programs, their descendants, and any orphans, whose origin is unknown."""
        found = []
        for program in self._programs_since(self.started_ns):
            lineage = {program.pid, *program.ancestors()}
            if lineage & self._known_pids or os.getpid() not in lineage:
                found.append(program)
        return found
