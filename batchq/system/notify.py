"""Reports the master's state to the service manager with systemd's sd_notify protocol.

Messages are datagrams to NOTIFY_SOCKET, and are skipped if it is not set. Sending never blocks, and errors are ignored.
"""

import contextlib
import socket
from typing import NamedTuple

from batchq.core.settings import config
from batchq.core.util.clock import SYSTEM, monotonic_ns


class Manager(NamedTuple):
    """The service manager's socket address, and its watchdog interval in microseconds (0 if disabled)."""

    address: str
    watchdog_us: int


class Notifier:
    """Sends one master's notifications. Workers and their children do not inherit the socket's address."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        address, watchdog_us = config.pop_notify_variables(pid)
        self._manager = Manager(address, watchdog_us) if address else None
        self._beat_at = 0.0
        self._status = ""

    @property
    def beat_s(self) -> float | None:
        """The interval at which to call `beat`, or None if there is no watchdog."""
        return self._manager.watchdog_us / 2e6 if self._manager and self._manager.watchdog_us else None

    def ready(self) -> None:
        self._send("READY=1")

    def reloading(self) -> None:
        self._send(f"RELOADING=1\nMONOTONIC_USEC={monotonic_ns() // 1000}")

    def stopping(self) -> None:
        self._send("STOPPING=1")

    def status(self, text: str) -> None:
        """Send a one-line status, if it has changed."""
        if text != self._status:
            self._status = text
            self._send(f"STATUS={text}")

    def beat(self, *, now: bool = False) -> None:
        """Send a watchdog heartbeat if one is due, or if `now` is set."""
        if self.beat_s is not None and (now or SYSTEM.monotonic() >= self._beat_at):
            self._beat_at = SYSTEM.monotonic() + self.beat_s
            self._send("WATCHDOG=1")

    def _send(self, text: str) -> None:
        if self._manager is None:
            return
        address = self._manager.address
        # A leading @ means an abstract socket.
        name = "\0" + address[1:] if address.startswith("@") else address
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            sock.setblocking(False)
            sock.sendto(text.encode(), name)
