"""The workers that serve the same queues: which are missing or surplus, and whether they can boot."""

import signal
from collections.abc import Iterator
from dataclasses import dataclass, field

from batchq.core.settings.config import Settings
from batchq.core.util.clock import monotonic
from batchq.master.child import Child
from batchq.stores.recovery import Death
from batchq.system import scoreboard
from batchq.system.queue_memory import LineTimes, OrderMemory, Positions

#: Workers cannot start if this many in a row have failed to boot, and none of their group is running.
MAX_BOOT_FAILURES = 5
#: The longest wait after a failed boot.
MAX_BOOT_WAIT_S = 5.0
#: The longest wait after a failed fork.
MAX_FORK_WAIT_S = 30.0
#: Workers that boot and then die without claiming a job are forked at most this often.
IDLE_RESPAWN_S = 1.0


@dataclass(slots=True, eq=False)
class Group:
    """The workers that serve the same queues, including those from before a reload. A plain pool is one group."""

    #: MAIN, or the queue to which it is dedicated.
    name: str
    settings: Settings
    #: The target number of workers.
    want: int
    #: Oldest first.
    children: list[Child] = field(default_factory=list)
    #: The number of consecutive workers that could not be forked, or that exited while booting.
    boot_failures: int = 0
    #: Why the last of them failed.
    boot_error: str = ""
    #: When the last worker that had booted exited, or else when the group was created.
    last_up_at: float = field(default_factory=monotonic)
    #: See `lost_worker_to_interrupt`.
    interrupt_countdown: int = 0
    #: No worker is forked before this time.
    spawn_at: float = 0.0
    #: How many new workers have booted and exited since the last failed boot.
    _recycled: int = 0
    _claimed_before: int = 0
    _queue_positions: dict[int, Positions] = field(default_factory=dict)
    _queue_line: LineTimes | None = None

    @classmethod
    def of(cls, name: str, settings: Settings) -> Group:
        return cls(name, settings, want=settings.process_bounds[0])

    def __iter__(self) -> Iterator[Child]:
        return iter(list(self.children))

    def __len__(self) -> int:
        return len(self.children)

    def in_state(self, *states: int) -> list[Child]:
        return [child for child in self if child.slot.state in states]

    @property
    def label(self) -> str:
        """The words that follow "worker" in a message."""
        return f" for the queue {self.name}" if self.name else ""

    @property
    def some_up(self) -> bool:
        return any(child.is_up for child in self)

    @property
    def has_booted(self) -> bool:
        """Whether a worker with the newest code is up, or has been since the last failed boot."""
        return self._recycled > 0 or any(child.is_up and not child.is_old for child in self)

    @property
    def claimed(self) -> int:
        """The number of jobs claimed so far, including by workers that have exited."""
        return self._claimed_before + sum(child.slot.claimed for child in self)

    # -- keeping the target number

    def needs_worker(self, *, keeps_old: bool) -> bool:
        """Whether to fork at `spawn_at`. A reload forks one worker at a time, and only one while all old ones stay."""
        new, old = self.generations()
        if old and new and keeps_old:
            return False
        if old and not all(child.is_up for child in new):
            return False
        return len(new) + len(self._unreplaced()) < self.want

    def _unreplaced(self) -> list[Child]:
        """Only the `want` oldest recycling workers may finish long jobs beside a replacement. Return the others."""
        recycling = [child for child in self if child.is_recycling]
        return [child for child in recycling if not child.is_old][self.want :]

    def mark_needed_workers(self) -> None:
        """Tell the recycling workers whether the group would be too small without them."""
        missing = max(0, self.want - len(self.generations()[0]))
        needed = {child.pid for child in self._unreplaced()[:missing]}
        for child in self:
            is_needed = child.pid in needed
            if child.slot.is_needed != is_needed:
                child.slot.set_needed(is_needed=is_needed)
                child.wake()

    def generations(self) -> tuple[list[Child], list[Child]]:
        """Return the new and the old workers that are not leaving."""
        staying = [child for child in self if not child.is_leaving]
        new = [child for child in staying if not child.is_old]
        old = [child for child in staying if child.is_old]
        return new, old

    def queue_order(self, index: int) -> OrderMemory:
        """Return the memory for the `QueueOrder` of the worker with this index."""
        queues = len(self.settings.queues)
        if self._queue_line is None:
            self._queue_line = LineTimes(queues)
        if index not in self._queue_positions:
            self._queue_positions[index] = Positions(queues)
        return OrderMemory(self._queue_positions[index], self._queue_line)

    def retire_surplus(self, *, keeps_old: bool, is_full: bool, fork_failed: bool) -> bool:
        """Retire surplus workers, idle and young ones first, and one old worker for each new one that is up.

        Returns whether the new workers have replaced all old ones.
        """
        new, old = self.generations()
        new.sort(key=lambda child: (child.slot.state == scoreboard.BUSY, -child.forked_at))
        for child in new[: max(0, len(new) - self.want)]:
            child.retire()
        up = sum(child.is_up for child in new)
        surplus = 0 if keeps_old else max(0, up + len(old) - self.want)
        has_no_room = fork_failed or is_full
        needs_room = bool(old) and has_no_room and up == len(new)
        if needs_room and not self._has_leaving_old_worker():
            # One old worker has to exit before its replacement can be forked.
            surplus = max(surplus, 1)
        for child in old[:surplus]:
            child.retire()
        # Workers that are recycled often may never all be up at once.
        booted = up + self._recycled
        has_enough_new = booted >= self.want or (fork_failed and up > 0)
        return len(old) <= surplus and has_enough_new

    def _has_leaving_old_worker(self) -> bool:
        return any(child.is_old and child.is_leaving for child in self)

    # -- exits and failed boots

    def record_exit(self, child: Child, code: int, death: Death) -> None:
        self.children.remove(child)
        self._claimed_before += child.slot.claimed
        if child.is_up:
            self._count_departure(child)
        self._delay_respawn(child, code, death)

    def _count_departure(self, child: Child) -> None:
        self.last_up_at = monotonic()
        if not child.is_old:
            self._recycled += 1
        if child.slot.has_left_after_interrupt or child.culprit is not None:
            self.interrupt_countdown = self.want
        elif self.interrupt_countdown:
            self.interrupt_countdown -= 1

    def _delay_respawn(self, child: Child, code: int, death: Death) -> None:
        planned = child.retiring or (child.killed_for is not None and child.killed_for.cause == "stopped")
        if not child.is_up and not planned:
            self._count_boot_failure(child.slot.failure or death.text, 0.1, MAX_BOOT_WAIT_S)
            return
        self.boot_failures = 0
        killed_from_outside = code == -signal.SIGKILL and child.killed_for is None
        if not (planned or killed_from_outside or child.slot.claimed):
            self.spawn_at = max(self.spawn_at, child.forked_at + IDLE_RESPAWN_S)

    def count_failed_fork(self, why: str) -> None:
        self._count_boot_failure(why, 0.25, MAX_FORK_WAIT_S)

    def _count_boot_failure(self, why: str, base_s: float, max_s: float) -> None:
        self.boot_error = why
        self.boot_failures += 1
        self._recycled = 0
        self.spawn_at = monotonic() + min(max_s, base_s * 2.0 ** min(self.boot_failures, 20))

    @property
    def cannot_start(self) -> bool:
        return self.boot_failures >= MAX_BOOT_FAILURES and not self.some_up

    @property
    def lost_worker_to_interrupt(self) -> bool:
        """Whether a worker has left after an interrupt, and fewer than `want` have left for other reasons since.

        For a group without workers, this tells whether it would still have one if nothing had been interrupted.
        """
        return self.interrupt_countdown > 0

    def is_down_for(self, seconds: float) -> bool:
        """Return whether workers cannot start, and none has been up for this long."""
        return self.cannot_start and monotonic() - self.last_up_at >= seconds
