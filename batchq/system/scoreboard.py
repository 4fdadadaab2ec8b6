"""Shared memory between a master and its workers: who runs what, since when. One writer a part, no lock.

It is a file: beside the pid file, so that the next start finds what a killed master left; without a pid file one that
has no name. Its descriptor can be handed over an exec. A header names the master, slots follow.

A slot has two parts: what the worker writes (who it is, the job under way) and the one order that the master writes.
The worker writes the start of a run before the handler begins, with a sequence number in front and behind; where they
differ after a kill, the write was cut off. A worker of many jobs at once has an entry for each in an area of its own
behind the slots, which takes room only where there is such a worker.
"""

from __future__ import annotations

import mmap
import os
import struct
from typing import TYPE_CHECKING, NamedTuple, Self

from batchq.core.clock import SYSTEM, monotonic_ns
from batchq.errors import ConfigError
from batchq.job import Claim
from batchq.system.files import unnamed_file

if TYPE_CHECKING:
    from batchq.system.meters import Meter

#: What a board begins with. The last two digits are the version of the layout: of header and slots.
MAGIC = b"batchq05"
#: Bytes of the header, and of one slot.
HEADER, SLOT = 4096, 1024
#: Room for workers: twice as many as a pool has, for while a reload replaces them.
MOST = 512
#: The jobs of one worker at most, and the bytes of each.
MOST_ENTRIES, ENTRY = 1024, 448
#: Where the entries of the first slot begin. It and the room of each slot are whole pages, also of 64 KiB.
_AT_ENTRIES = 1 << 20

_HEAD = struct.Struct("<8sIIQQQ40p")
_QUIET = struct.Struct("<B")
_AT_QUIET = 256

_WHO = struct.Struct("<128p")
_COUNTS = struct.Struct("<BQ")
_RUN = struct.Struct("<QBQQQ65p201p121pQ")
_BEGUN, _BEHIND = struct.Struct("<QB"), struct.Struct("<Q")
_OVER = struct.Struct("<B")
_ORDER = struct.Struct("<QB")
_HEARD = struct.Struct("<Q")
_PROCESS = struct.Struct("<IQ")
_RECONNECTS = struct.Struct("<Q")
_BREADTH = struct.Struct("<H")
_AT_WHO, _AT_COUNTS, _AT_PROCESS, _AT_RUN, _AT_ORDER, _AT_HEARD, _AT_RECONNECTS, _AT_BREADTH = (
    *(0, 128, 144, 160, 800, 832, 848),
    856,
)

#: What a worker does.
BOOTING, IDLE, BUSY, STOPPING, QUIET = range(5)
STATES = ("booting", "idle", "busy", "stopping", "quiet")

#: How a run can be met: by an order, or on a thread, where nothing can be raised; and one by an order that is of many
#: jobs.
_OVER_NOW, _OPEN, _ON_THREAD, _WHOLE = range(4)

#: What the master can order for one run.
NOTHING, TIMED_OUT, CANCEL, INTERRUPT = range(4)


class HandlerCall(NamedTuple):
    """One handler call, as the scoreboard knows it."""

    number: int
    #: False: it has ended.
    under_way: bool
    token: int
    #: CLOCK_MONOTONIC, which all processes of a host share.
    started_ns: int
    #: 0: none.
    timeout_ms: int
    queue: str
    id: str
    handler: str
    #: The writer stands in the middle of the record, or was killed there: the other fields may be of two runs.
    torn: bool = False
    #: It runs on a thread: no order reaches it, only the end of the whole worker.
    on_thread: bool = False
    #: One call for many jobs: all that its worker holds on that queue. The id is that of the first.
    whole: bool = False

    @property
    def started_ms(self) -> int:
        """When it began, since the epoch; 1 where nobody knows."""
        if self.torn or self.whole:
            return 1
        return SYSTEM.now_us() // 1000 - (monotonic_ns() - self.started_ns) // 1_000_000

    def is_of(self, claim: Claim) -> bool:
        """Whether this run is that claim's, one of those that its worker holds."""
        if self.whole:
            return self.queue == claim.queue
        return (self.queue, self.id, self.token) == (claim.queue, claim.id, claim.token)


class Owner(NamedTuple):
    """The master of a board."""

    pid: int
    #: When that process began, by the system: see `parent.birth_of`.
    birth: int
    #: Its session: that of the workers and of what they start as well.
    session: int
    #: Names the run of the host's kernel, in which pids and births mean something.
    boot: str


class Scoreboard:
    """All slots. Made by the master before it forks; children share the memory."""

    def __init__(self, slots: int = MOST, *, fd: int | None = None) -> None:
        """`fd`: a file of the right size, whose content stays."""
        size = HEADER + SLOT * slots
        if fd is None:
            fd = unnamed_file("board")
            _wipe(fd, size)
        self.fd = fd
        self.slots = slots
        self._memory = mmap.mmap(fd, size)

    @classmethod
    def at(cls, path: str) -> Self:
        """The board in that file, made where there is none. What is no board of this layout is wiped.

        Raises ConfigError where it can't be opened, is another user's, or finds no room.
        """
        try:
            fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
            try:
                if os.fstat(fd).st_uid != os.geteuid():
                    raise PermissionError(1, "it belongs to another user")
                os.fchmod(fd, 0o600)
                size = HEADER + SLOT * MOST
                known = os.pread(fd, len(MAGIC), 0) == MAGIC and os.fstat(fd).st_size >= size
                if not known:
                    _wipe(fd, size)
                return cls(fd=fd)
            except BaseException:
                os.close(fd)
                raise
        except OSError as error:
            raise ConfigError(
                f"pid_file: the scoreboard {path} beside it can't be opened ({error.strerror}); use another path, or "
                "move that file away"
            ) from None

    def own(self, owner: Owner) -> None:
        """This master's from now on, and empty."""
        # This drops the entries.
        os.ftruncate(self.fd, len(self._memory))
        if self.owner is not None:
            # Not through the mapping, whose pages would be this process's from then on.
            _fill(self.fd, 0, len(self._memory))
        _HEAD.pack_into(
            self._memory, 0, MAGIC, self.slots, SLOT, owner.pid, owner.birth, owner.session, owner.boot.encode()
        )

    @property
    def owner(self) -> Owner | None:
        """Whose it is; None of an empty one."""
        magic, _, _, pid, birth, session, boot = _HEAD.unpack_from(self._memory, 0)
        return Owner(pid, birth, session, boot.decode(errors="replace")) if magic == MAGIC else None

    @property
    def quiet(self) -> bool:
        """Workers claim nothing more."""
        return bool(_QUIET.unpack_from(self._memory, _AT_QUIET)[0])

    @quiet.setter
    def quiet(self, value: bool) -> None:
        _write(self._memory, _AT_QUIET, _QUIET.pack(value))

    def slot(self, number: int) -> Slot:
        return Slot(self._memory, HEADER + number * SLOT, number, self.fd)


def _write(memory: mmap.mmap, at: int, data: bytes) -> None:
    """Replace a value that other processes read. `pack_into` zeroes its target first, and they would see that."""
    memory[at : at + len(data)] = data


def _wipe(fd: int, size: int) -> None:
    """All zero, and of that size. One without a name costs no memory until it is written to."""
    os.ftruncate(fd, 0)
    os.ftruncate(fd, size)
    if os.fstat(fd).st_nlink:
        _fill(fd, 0, size)


def _fill(fd: int, at: int, size: int) -> None:
    """Writes zeros, so that there is room: a write into a hole, through a mapping, would kill the process on a full
    disk. Not every system and file system can promise room in another way."""
    zeros = memoryview(bytes(size))
    while zeros:
        done = os.pwrite(fd, zeros, at)
        at, zeros = at + done, zeros[done:]


class ScoreboardEntry:
    """One handler call and the one order for it. `first` and `step` number the calls."""

    def __init__(
        self, memory: mmap.mmap, at_run: int, at_order: int, at_heard: int, *, first: int = 0, step: int = 1
    ) -> None:
        self._memory = memory
        self._at_run = at_run
        self._at_order = at_order
        self._at_heard = at_heard
        self._number = first
        self._step = step

    # -- the worker writes

    def begin(
        self,
        claim: Claim,
        handler: str,
        started_ns: int,
        timeout_ms: int,
        *,
        on_thread: bool = False,
        whole: bool = False,
    ) -> int:
        """The handler is about to be called; see Run for `whole`. Answers the number of the run."""
        self._number += self._step
        n = self._number
        _RUN.pack_into(
            self._memory,
            self._at_run,
            n,
            _WHOLE if whole else _ON_THREAD if on_thread else _OPEN,
            claim.token,
            started_ns,
            timeout_ms,
            claim.queue.encode(),
            claim.id.encode(),
            handler.encode()[:120],
            n,
        )
        return n

    def end(self) -> None:
        """The handler has ended: one byte, which can't tear."""
        _OVER.pack_into(self._memory, self._at_run + 8, _OVER_NOW)

    def hear(self, run: int) -> None:
        """The order for this run is being obeyed: it need not be repeated."""
        _write(self._memory, self._at_heard, _HEARD.pack(run))

    def order(self) -> tuple[int, int]:
        """The number of the run that the master's last order is for, and the order."""
        number, order = _ORDER.unpack_from(self._memory, self._at_order)
        return number, order

    # -- the master writes

    def give_order(self, run: int, order: int) -> None:
        _write(self._memory, self._at_order, _ORDER.pack(run, order))

    # -- anyone reads

    @property
    def heard(self) -> int:
        """The number of the run whose order was heard last."""
        return int(_HEARD.unpack_from(self._memory, self._at_heard)[0])

    @property
    def is_under_way(self) -> bool:
        """A quick look. A record that was cut off counts as a start, as in `run`."""
        before, under_way = _BEGUN.unpack_from(self._memory, self._at_run)
        return bool(under_way or before != _BEHIND.unpack_from(self._memory, self._at_run + _RUN.size - 8)[0])

    def run(self) -> HandlerCall | None:
        """The last run; None before the first. A write that was cut off counts as a start: to be on the safe side."""
        # Race: the worker writes while this reads. Two equal readings are no mixture of two runs, or they are torn.
        # test_reading_while_the_worker_writes_mixes_no_two_runs
        record = _RUN.unpack_from(self._memory, self._at_run)
        for _ in range(8):
            last, record = record, _RUN.unpack_from(self._memory, self._at_run)
            if record == last:
                break
        before, under_way, token, started, timeout, queue, job_id, handler, after = record
        if before == 0:
            return None
        torn = before != after or record != last
        queue, job_id, handler = (part.decode(errors="replace") for part in (queue, job_id, handler))
        return HandlerCall(
            *(before, bool(under_way) or torn, token, started, timeout, queue, job_id, handler, torn),
            on_thread=under_way == _ON_THREAD,
            whole=under_way == _WHOLE,
        )


class Slot(ScoreboardEntry):
    """One worker's place. It is an entry itself: that of a worker which runs one job at a time."""

    def __init__(self, memory: mmap.mmap, at: int, place: int, fd: int) -> None:
        super().__init__(memory, at + _AT_RUN, at + _AT_ORDER, at + _AT_HEARD)
        self._at = at
        self._place = place
        self._fd = fd
        #: Of a worker of many jobs at once.
        self._entries: list[ScoreboardEntry] = []
        #: Counts what the handlers here do, where somebody wants to know.
        self.meter: Meter | None = None

    # -- the worker writes

    def be(self, pid: int, birth: int) -> None:
        """The process that writes here: the first that a worker says."""
        _write(self._memory, self._at + _AT_PROCESS, _PROCESS.pack(pid, birth))

    def enter(self, worker: str) -> None:
        """Says who writes here from now on: before the id is known to any store."""
        _write(self._memory, self._at + _AT_WHO, _WHO.pack(worker.encode()))

    def say(self, state: int, claimed: int) -> None:
        """What the worker does, and how many jobs it has claimed so far."""
        _write(self._memory, self._at + _AT_COUNTS, _COUNTS.pack(state, claimed))

    def widen(self, breadth: int) -> list[ScoreboardEntry]:
        """Makes room for so many jobs at once, and answers their entries, all of them empty."""
        # The file grows where it is too short; other workers do the same beside. And the worker that was here before
        # gave its runs the same numbers: an order for one of them would be obeyed by the one that has its number now.
        _fill(self._fd, *_entries_of(self._place, breadth))
        _write(self._memory, self._at + _AT_BREADTH, _BREADTH.pack(breadth))
        return self.entries()

    # -- the master writes

    def request_reconnect(self) -> None:
        """Ask the worker to reconnect to the store."""
        _write(self._memory, self._at + _AT_RECONNECTS, _RECONNECTS.pack(self.reconnects + 1))

    @property
    def reconnects(self) -> int:
        """How many times the worker has been asked to reconnect."""
        return int(_RECONNECTS.unpack_from(self._memory, self._at + _AT_RECONNECTS)[0])

    def clear(self) -> None:
        """For the next worker."""
        self._entries = []
        self._memory[self._at : self._at + SLOT] = bytes(SLOT)

    # -- anyone reads

    @property
    def pool_is_quiet(self) -> bool:
        """The master wants nothing to be claimed. Looked at before each job."""
        return self._memory[_AT_QUIET] != 0

    def entries(self) -> list[ScoreboardEntry]:
        """Of a worker of many jobs at once; of others none."""
        breadth = int(_BREADTH.unpack_from(self._memory, self._at + _AT_BREADTH)[0])
        if len(self._entries) != breadth:
            start, size = _entries_of(self._place, breadth)
            memory = mmap.mmap(self._fd, size, offset=start)
            self._entries = [_entry(memory, number) for number in range(breadth)]
        return self._entries

    def under_way(self) -> list[tuple[ScoreboardEntry, HandlerCall]]:
        """Every job that runs there now, with its entry."""
        entries = self.entries() or [self]
        runs = ((entry, entry.run()) for entry in entries if entry.is_under_way)
        return [(entry, run) for entry, run in runs if run is not None and run.under_way]

    @property
    def process(self) -> tuple[int, int]:
        """(pid, birth) of the worker; (0, 0) where there is none."""
        pid, birth = _PROCESS.unpack_from(self._memory, self._at + _AT_PROCESS)
        return pid, birth

    @property
    def worker(self) -> str:
        return str(_WHO.unpack_from(self._memory, self._at + _AT_WHO)[0].decode(errors="replace"))

    @property
    def state(self) -> int:
        return int(_COUNTS.unpack_from(self._memory, self._at + _AT_COUNTS)[0])

    @property
    def claimed(self) -> int:
        return int(_COUNTS.unpack_from(self._memory, self._at + _AT_COUNTS)[1])


def _entries_of(place: int, breadth: int) -> tuple[int, int]:
    """Where the entries of a slot begin in the file, and how long they are."""
    return _AT_ENTRIES + place * MOST_ENTRIES * ENTRY, breadth * ENTRY


def _entry(memory: mmap.mmap, number: int) -> ScoreboardEntry:
    at = number * ENTRY
    # No two runs of a worker have the same number.
    return ScoreboardEntry(memory, at, at + _RUN.size, at + _RUN.size + _ORDER.size, first=number, step=MOST_ENTRIES)
