"""Connects a master to the program that forked it with `app.pool()`. The pool stops at once if that program ends."""

import os
import platform
import selectors
import socket
import time
from contextlib import suppress
from typing import Any, NamedTuple

import psutil

from batchq.core.util.clock import monotonic
from batchq.integrations import sqlite
from batchq.master.lifecycle import FAILED, Lifecycle
from batchq.master.tasks.base import Access, Task
from batchq.system.identity import boot_id

#: From the master: a worker is up. Any text that it sends is the reason why it stops.
READY = b"\0"
#: From the master: it is about to exit without an error.
SUCCEEDED = b"\1"
#: From the caller: stop when the queues are empty.
FINISH = b"f"
#: From the caller: no further job will run, so release the locks of its databases. The master sends it back.
RELEASE = b"\2"
#: The interval between checks for other pools.
CHECK_S = 1.0
#: How long a caller that has closed the channel may take to end, and how often that is checked.
EXIT_WAIT_S, EXIT_CHECK_S = 5.0, 0.01


class Caller(NamedTuple):
    pid: int
    channel: socket.socket
    #: The queues that no other pool may serve, each with the name of a handler that only the caller has.
    exclusive_queues: dict[str, str]

    def send(self, data: bytes) -> None:
        with suppress(OSError):
            self.channel.send(data[:4096])

    def has_ended(self) -> bool:
        """Return whether the calling process has exited.

        A killed caller closes its files before its children get a new parent, so this may have to wait.
        """
        try:
            self.channel.send(b"")
        except OSError:
            give_up_at = monotonic() + EXIT_WAIT_S
            while os.getppid() == self.pid and monotonic() < give_up_at:
                time.sleep(EXIT_CHECK_S)
        return os.getppid() != self.pid


class CallerLink(Task):
    """Reports that the pool is ready, and follows the caller's requests.

    It must run after the master has published its status, so that two pools that start together see each other.
    """

    def __init__(
        self, caller: Caller, selector: selectors.BaseSelector, lifecycle: Lifecycle, access: Access, burst: Task
    ) -> None:
        self._caller = caller
        self._selector = selector
        self._lifecycle = lifecycle
        self._access = access
        self._burst = burst
        self._is_finishing = False
        self._has_reported = False
        self._check_at = 0.0
        selector.register(caller.channel, selectors.EVENT_READ, self._read)

    def _read(self, mask: int) -> None:
        with suppress(OSError):
            request = self._caller.channel.recv(1)
            if request == FINISH:
                self._is_finishing = True
                return
            if request == RELEASE:
                sqlite.unlock_inherited_databases()
                self._caller.send(RELEASE)
                return
        self._selector.unregister(self._caller.channel)
        self._lifecycle.stop("the caller has left", at_once=True)

    def due_at(self) -> float:
        return self._burst.due_at() if self._is_finishing and not self._lifecycle.stop_reason else super().due_at()

    def run(self) -> None:
        # The channel stays open if the caller has other forked children.
        if os.getppid() != self._caller.pid:
            self._lifecycle.stop("the caller has left", at_once=True)
        if self._lifecycle.stop_reason:
            return
        if self._lifecycle.is_ready and not self._has_reported:
            self._has_reported = True
            self._caller.send(READY)
        if self._is_finishing:
            self._burst.run()
        if self._caller.exclusive_queues and monotonic() >= self._check_at:
            self._check_other_pools()
            self._check_at = monotonic() + CHECK_S

    def _check_other_pools(self) -> None:
        for other in self._access.attempt(self._access.store.masters) or ():
            shared = sorted(self._caller.exclusive_queues.keys() & set(other.get("queues", ())))
            # A pool without workers may be about to give way to this one.
            may_give_way = not other.get("workers") and self._check_at
            if shared and not may_give_way and self._is_foreign(other):
                why = (
                    f"Another pool (pid {other['pid']} on {other['host']}) serves the queue {shared[0]}, and would run "
                    f"{self._caller.exclusive_queues[shared[0]]} with its own code or not at all. Pass isolated=True "
                    "to use a temporary spool, use another queue, or pass isolated=False if it has the same code."
                )
                self._caller.send(why.encode(errors="replace"))
                self._lifecycle.exit_code = FAILED
                self._lifecycle.stop("another pool serves its queue", at_once=True)
                return

    def _is_foreign(self, master: dict[str, Any]) -> bool:
        """Whether a master is still running, and was not forked by the same caller."""
        if not master["id"].startswith(f"{platform.node()}.{boot_id()}."):
            return True
        try:
            process = psutil.Process(master["pid"])
            return process.ppid() != self._caller.pid and process.status() != psutil.STATUS_ZOMBIE
        except psutil.NoSuchProcess:
            return False
        except psutil.Error:
            return True

    def close_in_child(self) -> None:
        self._caller.channel.close()
