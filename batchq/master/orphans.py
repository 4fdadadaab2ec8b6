"""Kill the processes that a killed master leaves behind, using its scoreboard.

Workers die with their master, but the processes that their handlers started do not. The guardian kills those at once,
and the next start kills any that remain. Pids are reused, so a process is killed only if it provably belonged to the
pool.

The guardian is a shell that reads from a socket, which takes 0.25 MiB instead of an interpreter's 8. If the socket
closes without the word `end`, it runs `python -m batchq.master.orphans BOARD_FD MASTER_PID MASTER_BIRTH`. It is
adopted by init, has its own session and ignores signals, so that Ctrl-C or a TERM to the whole service does not end it
early. It inherits no other descriptors, and only the variables that an interpreter needs.
"""

import contextlib
import fcntl
import os
import selectors
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import psutil

from batchq import log
from batchq.core.util.clock import monotonic
from batchq.errors import ConfigError
from batchq.master.tasks.base import Task
from batchq.system.parent import start_time_of
from batchq.system.scoreboard import HandlerCall, Owner, Scoreboard, Slot

#: A killed process exits within this time, unless it is blocked in the kernel.
GONE_S = 5.0


class Leftover(NamedTuple):
    """A killed master's worker, and the handler calls that it had in progress."""

    worker: str
    runs: tuple[HandlerCall, ...]


def kill_leftovers(board: Scoreboard, me: Owner, path: str) -> list[Leftover]:
    """Kill the previous master's processes, and return its workers. Raises ConfigError if it is still running."""
    owner = board.owner
    if owner is None:
        return []
    is_same_boot = owner.boot == me.boot
    may_be_running = is_same_boot and owner.pid != me.pid and owner.birth
    if may_be_running and start_time_of(owner.pid) == owner.birth:
        raise ConfigError(
            f"pid_file: the scoreboard {path} belongs to a running master (pid {owner.pid}), though its pid file is "
            "gone; stop that master, or use another file"
        )
    slots = [board.slot(number) for number in range(board.slots)]
    if is_same_boot:
        _kill_all(_workers(board), owner)
    used = (slot for slot in slots if slot.worker)
    return [Leftover(slot.worker, tuple(_runs_left_in(slot))) for slot in used]


def _runs_left_in(slot: Slot) -> list[HandlerCall]:
    return [run._replace(last_place=entry.last_seen(run.number, with_age=False)) for entry, run in slot.in_progress()]


def kill_orphans(board: Scoreboard, pid: int, birth: int) -> None:
    """Kill the processes of the master with this pid and start time, unless a new master has taken its board."""
    owner = board.owner
    if owner is None or (owner.pid, owner.birth) != (pid, birth):
        return
    workers = _workers(board)
    # A new master clears the header first, so the slots are the old one's if the owner has not changed.
    if board.owner == owner:
        _kill_all(workers, owner)


def _workers(board: Scoreboard) -> list[tuple[int, int]]:
    """Return the pid and start time of each worker."""
    processes = (board.slot(number).process for number in range(board.slots))
    return [(pid, birth) for pid, birth in processes if pid]


def _kill_all(workers: list[tuple[int, int]], owner: Owner) -> None:
    """Kill until nothing is left, because a process may start another just before it is killed."""
    killed: set[tuple[int, int]] = set()
    until = monotonic() + GONE_S
    while True:
        alive = []
        for one in _alive(workers, owner):
            alive.append(one[0])
            if one not in killed:
                killed.add(one)
                log.event("warning", "killed", pid=one[0], why="left by a master that was killed")
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.kill(one[0], signal.SIGKILL)
        if not alive:
            return
        if monotonic() > until:
            log.event("error", "not_gone", pids=",".join(map(str, alive)), why="still running after SIGKILL")
            return
        time.sleep(0.005)


def _alive(workers: list[tuple[int, int]], owner: Owner) -> Iterator[tuple[int, int]]:
    """Yield the pid and start time of live workers and the members of their groups. On Linux, this needs /proc."""
    if not workers or not start_time_of(os.getpid()):
        return
    births = dict(workers)
    for pid in psutil.pids():
        birth = start_time_of(pid)
        if not birth:
            continue
        if births.get(pid) == birth:
            yield pid, birth
            continue
        with contextlib.suppress(OSError, psutil.Error):
            group = os.getpgid(pid)
            # A group's id is not reused while it has members. A later group with that id has another session or user.
            if (
                group in births
                and start_time_of(group) in (0, births[group])
                and os.getsid(pid) == owner.session
                and birth >= births[group]
                and psutil.Process(pid).uids().effective == os.geteuid()
            ):
                yield pid, birth


#: Shown by ps.
NAME = "batchq-guardian"
#: The first shell exits at once. Background commands read /dev/null, so the socket is passed as descriptor 3.
_SCRIPT = """exec 3<&0
trap '' HUP INT QUIT TERM TSTP TTIN TTOU USR1 USR2 PIPE
(read -r word <&3 || exec "$@") &"""
_END = b"end\n"
_ENVIRONMENT = ("PATH", "HOME", "PYTHON", "LD_", "DYLD_")
#: The shortest and the longest wait before a guardian that failed is started again.
MIN_RETRY_S, MAX_RETRY_S = 0.2, 60.0
#: How long the master waits for the guardian to exit.
END_S = 1.0


class Guardian(Task):
    """Keeps one guardian running. `inherited` is the socket to the guardian from before a reload."""

    def __init__(
        self, board_fd: int, owner: Owner, selector: selectors.BaseSelector, inherited: int | None = None
    ) -> None:
        self._board_fd = board_fd
        self._owner = owner
        self._selector = selector
        self._socket: socket.socket | None = None
        #: It must be replaced, because the code that it would run may be gone.
        self._is_old = inherited is not None
        self._started_at = 0.0
        self._try_at = 0.0
        self._pause_s = MIN_RETRY_S
        if inherited is not None:
            self._listen(socket.socket(fileno=inherited))

    @property
    def fd(self) -> int | None:
        return self._socket.fileno() if self._socket is not None else None

    def run(self) -> None:
        if self._socket is not None and not self._is_old:
            return
        # When PID 1 of a container exits, all other processes are killed.
        if self._owner.pid == 1 or monotonic() < self._try_at:
            return
        try:
            made = self._start()
        except OSError as error:
            if self._pause_s == MIN_RETRY_S:
                log.event("warning", "no_guardian", pid=self._owner.pid, why=str(error))
            self._pause()
            return
        self.close()
        self._is_old = False
        self._started_at = monotonic()
        self._listen(made)

    def _start(self) -> socket.socket:
        ours, other = socket.socketpair()
        try:
            with other:
                # Avoid the descriptors that the shell script uses.
                board_fd = fcntl.fcntl(self._board_fd, fcntl.F_DUPFD_CLOEXEC, 10)
                try:
                    self._launch(other.fileno(), board_fd)
                finally:
                    os.close(board_fd)
        except BaseException:
            ours.close()
            raise
        return ours

    def _launch(self, socket_fd: int, board_fd: int) -> None:
        task = [sys.executable, "-m", __name__, str(board_fd), str(self._owner.pid), str(self._owner.birth)]
        environ = {name: value for name, value in os.environ.items() if name.startswith(_ENVIRONMENT)}
        search_path = os.pathsep.join(filter(None, (str(Path(__file__).parents[2]), environ.get("PYTHONPATH"))))
        subprocess.run(
            ["/bin/sh", "-c", _SCRIPT, NAME, *task],
            stdin=socket_fd,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            pass_fds=(board_fd,),
            start_new_session=True,
            cwd="/",
            env={**environ, "PYTHONPATH": search_path, "PYTHONSAFEPATH": "1"},
            check=False,
        )

    def _listen(self, one: socket.socket) -> None:
        one.setblocking(False)
        self._socket = one
        self._selector.register(one, selectors.EVENT_READ, self._ended)

    def _ended(self, mask: int) -> None:
        """Prepare to replace the guardian. The guardian never writes, so a readable socket means that it has exited."""
        self._disconnect()
        if monotonic() - self._started_at > MAX_RETRY_S:
            self._pause_s = MIN_RETRY_S
        if self._pause_s == MIN_RETRY_S:
            log.event("warning", "guardian_ended", pid=self._owner.pid, why="starting a replacement")
        self._pause()

    def _pause(self) -> None:
        self._try_at = monotonic() + self._pause_s
        self._pause_s = min(2 * self._pause_s, MAX_RETRY_S)

    def _disconnect(self) -> None:
        if self._socket is not None:
            self._selector.unregister(self._socket)
            self._socket.close()
            self._socket = None

    def close_in_child(self) -> None:
        if self._socket is not None:
            self._socket.close()

    def close(self) -> None:
        """Tell the guardian to exit, and wait for that."""
        if self._socket is not None:
            with contextlib.suppress(OSError):
                self._socket.settimeout(END_S)
                self._socket.sendall(_END)
                self._socket.recv(1)
            self._disconnect()


def main(board_fd: int, pid: int, birth: int) -> None:
    """Run as the guardian. Do nothing if the master has only closed its socket and is still running."""
    until = monotonic() + GONE_S
    while start_time_of(pid) == birth:
        if monotonic() > until:
            return
        time.sleep(0.005)
    kill_orphans(Scoreboard(fd=board_fd), pid, birth)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
