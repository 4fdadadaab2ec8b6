"""Writer slots, which limit contention for the write lock to one process per CPU.

With very short jobs, more writers than CPUs are slower than fewer, because of cold caches and preemption. A few
processes therefore write at a time while the others wait (Dice and Kogan, "Avoiding Scalability Collapse by Restricting
Concurrency", 2019).

A slot is an fcntl lock on one byte of the file `seats`, so it is released when its process ends. Slots affect only
speed: a process continues without one after a long wait, or if the write lock is idle. Releasing a slot wakes a waiting
process, because frequent polling would take CPU time from the lock holder.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, closing
from typing import Final

from batchq.core.clock import monotonic
from batchq.core.cpus import cpus
from batchq.errors import StoreError
from batchq.spool.disk import fs, wake
from batchq.spool.disk.layout import Layout
from batchq.spool.disk.writelock import WriteLock
from batchq.system.pipes import wait_for

#: So long a slot is kept where others rest; and who comes less often than that has other things to do.
TERM_S: Final = 0.4
#: Of its time, spent in the queue for the gate: less, and there is no crowd.
PART: Final = 0.25
#: Between two looks of one who rests and whom nobody rouses, and how many of them it rests at most.
LOOK_S: Final = 0.1
LOOKS: Final = 16
#: The gate is idle when so many looks in a row, this far apart, found it free.
IDLE: Final = 3
AGAIN_S: Final = 0.005
#: More than that are never needed: who comes so rarely finds the gate free.
MOST: Final = 8
#: The byte that is shared by all who rest.
_RESTING: Final = MOST
#: Hints of free slots are for the whole spool, whatever queue one works for.
_ALL: Final = "all"


class WriterSlots:
    """A process at one gate. `gate_is_free`: a look, which takes nothing."""

    def __init__(
        self,
        layout: Layout,
        gate: WriteLock,
        lock: AbstractContextManager[object],
        gate_is_free: Callable[[], bool],
        count: int | None = None,
    ) -> None:
        self._layout = layout
        self._gate = gate
        #: The database's, which closes all when any thread forks.
        self._lock = lock
        self._gate_is_free = gate_is_free
        self._count = min(count or cpus(), MOST)
        self._fd = -1
        self._slot: int | None = None
        self._until = 0.0
        self._came = -TERM_S

    def is_crowded(self) -> bool:
        """Whether the caller, who would come to the gate now, is to rest first."""
        with self._lock:
            return self._has_to_rest(monotonic())

    def _has_to_rest(self, now: float) -> bool:
        came, self._came = self._came, now
        if self._slot is not None:
            if now < self._until:
                return False
            if self._nobody_rests():
                self._until = now + TERM_S
                return False
            self.leave()
            return True
        period = now - came
        if period > TERM_S or self._gate.waited_s < PART * period:
            return False
        return not self._gate_is_free() and not self._sit()

    def leave(self) -> None:
        """The caller is in no rush any more, or makes room: its slot is another's."""
        with self._lock:
            if self._slot is None:
                return
            fs.unlock_byte(self._fd, self._slot)
            self._slot = None
            if not self._nobody_rests():
                wake.push(self._layout, "seat", _ALL)

    def rest(self, give_up: Callable[[], bool]) -> None:
        """Returns when there is a slot, or the gate is idle, or the caller gives up, or it took long enough."""
        try:
            with self._lock:
                if not self._is_open() or not fs.try_lock_byte(self._fd, _RESTING, shared=True):
                    return
            try:
                with closing(wake.FifoWaiter(self._layout, "seat", (_ALL,))) as waiter:
                    self._rest(waiter, give_up)
            except StoreError:
                return
            finally:
                with self._lock:
                    if self._fd >= 0:
                        fs.unlock_byte(self._fd, _RESTING)
        finally:
            self._came = monotonic()

    def _rest(self, waiter: wake.FifoWaiter, give_up: Callable[[], bool]) -> None:
        free = 0
        for _ in range(LOOKS):
            waiter.arm()
            # Roused or not, it looks: a slot whose holder was killed is told by nobody.
            if wait_for(waiter.fileno(), seconds=AGAIN_S if free else LOOK_S):
                waiter.take()
            with self._lock:
                # Once may be between two of those who circulate.
                free = free + 1 if self._gate_is_free() else 0
                if give_up() or free == IDLE or self._sit():
                    return

    def close(self) -> None:
        """Gives up the slot; the lock is held. The next call opens again."""
        fd, self._fd, self._slot = self._fd, -1, None
        if fd >= 0:
            fs.close(fd)

    def _is_open(self) -> bool:
        """Where the file can't be had nobody rests."""
        if self._fd < 0:
            try:
                self._fd = fs.open_lock(self._layout.slots)
            except OSError:
                return False
        return True

    def _sit(self) -> bool:
        """Takes a slot, if one is free."""
        if not self._is_open():
            return True
        for slot in range(self._count):
            if fs.try_lock_byte(self._fd, slot):
                self._slot = slot
                self._until = monotonic() + TERM_S
                return True
        return False

    def _nobody_rests(self) -> bool:
        if not fs.try_lock_byte(self._fd, _RESTING):
            return False
        fs.unlock_byte(self._fd, _RESTING)
        return True
