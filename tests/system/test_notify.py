"""Tests for the notifications that a master sends to a service manager."""

import re
import signal
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import suppress

import pytest

from tests.support.facilities import linux_only
from tests.support.rig import Rig

APP = """
@app.job
def environment():
    note("S" if not {"NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID"} & set(os.environ) else "X")
"""


class Manager:
    """Listens on a notification socket, as systemd does."""

    def __init__(self, rig: Rig, address: str) -> None:
        self._rig = rig
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind("\0" + address[1:] if address.startswith("@") else address)
        self._socket.settimeout(0.1)
        self.address = address
        self.received: list[str] = []

        self._closed = False
        # The socket buffers only about ten messages, so it is read all the time.
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        while not self._closed:
            with suppress(TimeoutError):
                self.received.append(self._socket.recv(4096).decode())

    def until(self, text: str, times: int = 1) -> None:
        self._rig.until(lambda: sum(one.startswith(text) for one in self.received) >= times, f"{times} times {text}")

    def close(self) -> None:
        self._closed = True
        self._reader.join()
        self._socket.close()


@pytest.fixture
def manager(redis_rig: Rig) -> Iterator[Manager]:
    made = Manager(redis_rig, str(redis_rig.folder / "notify"))
    yield made
    made.close()


def test_manager_receives_ready_reloading_watchdog_and_stopping_in_order(redis_rig: Rig, manager: Manager) -> None:
    redis_rig.app(APP)
    pool = redis_rig.start(n=2, NOTIFY_SOCKET=manager.address, WATCHDOG_USEC="400000")
    manager.until("READY=1")
    manager.until("STATUS=running, ")
    manager.until("WATCHDOG=1", 3)
    assert "RELOADING=1" not in "".join(manager.received)
    before_us = time.monotonic_ns() // 1000
    pool.send(signal.SIGHUP)
    manager.until("READY=1", 2)
    [message] = [one for one in manager.received if one.startswith("RELOADING=1")]
    stamp = re.fullmatch(r"RELOADING=1\nMONOTONIC_USEC=(\d+)", message)
    assert stamp is not None
    assert before_us <= int(stamp[1]) <= time.monotonic_ns() // 1000
    received = len(manager.received)
    redis_rig.until(lambda: "WATCHDOG=1" in manager.received[received:], "the new master pings the watchdog")
    job = redis_rig.enqueue("environment")
    redis_rig.until_counts(done=1)
    assert redis_rig.ledger.entries(job=job)[0].kind == "S"
    (redis_rig.folder / "app.py").write_text("nonsense(")
    pool.send(signal.SIGHUP)
    manager.until("READY=1", 3)
    redis_rig.until(lambda: pool.lines("reload_failed"), "the reload has failed")
    assert pool.stop() == 0
    manager.until("STOPPING=1")
    kinds = [one.split("=")[0] for one in manager.received if not one.startswith(("STATUS", "WATCHDOG"))]
    assert kinds == ["READY", "RELOADING", "READY", "RELOADING", "READY", "STOPPING"]


@linux_only  # abstract sockets
def test_no_watchdog_ping_is_sent_if_watchdog_pid_names_another_process(redis_rig: Rig) -> None:
    redis_rig.app(APP)
    manager = Manager(redis_rig, f"@batchq-{redis_rig.mark}")
    pool = redis_rig.start(NOTIFY_SOCKET=manager.address, WATCHDOG_USEC="100000", WATCHDOG_PID="1")
    manager.until("STATUS=running")
    assert not any(one.startswith("WATCHDOG") for one in manager.received)
    manager.close()
    assert pool.stop() == 0
