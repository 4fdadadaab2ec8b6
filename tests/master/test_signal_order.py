"""Tests that the master receives each signal once and in order of arrival."""

import ctypes
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from batchq.master.signals import Signals, blocked
from tests.support.waiting import DEADLINE_S


@pytest.fixture
def signals() -> Iterator[Signals]:
    made = Signals()
    yield made
    made.close()


@pytest.mark.parametrize("order", [("TSTP", "CONT"), ("CONT", "TSTP"), ("USR1", "HUP", "TTOU", "TTIN")])
def test_signals_are_returned_in_order_of_arrival(signals: Signals, order: tuple[str, ...]) -> None:
    # map() calls into C for each signal without running bytecode, so no Python handler runs in between.
    list(map(getattr(ctypes.CDLL(None), "raise"), [signal.Signals[f"SIG{name}"] for name in order]))
    received = [signal.Signals(number).name for number in signals.take() if number != signal.SIGCHLD]
    assert received == [f"SIG{name}" for name in order]
    assert not signals.take()


def test_replayed_signals_come_first(signals: Signals) -> None:
    os.kill(os.getpid(), signal.SIGUSR1)
    signals.replay([signal.SIGHUP, signal.SIGTTIN])
    assert signals.take() == [signal.SIGHUP, signal.SIGTTIN, signal.SIGUSR1]


def test_blocked_signals_are_delivered_after_the_block(signals: Signals) -> None:
    with blocked():
        # Signal this thread, because another thread could receive a signal that is sent to the process.
        signal.pthread_kill(threading.get_ident(), signal.SIGUSR1)
        assert not signals.take()
    assert signals.take() == [signal.SIGUSR1]


#: Forks continuously, like a master that replaces workers, and prints on request whether it is quiet.
FORKING = """
import os, select, signal, sys
from batchq.master.signals import Signals, blocked

signals, quiet = Signals(), None
print("up", flush=True)
while True:
    asked = select.select([0], [], [], 0)[0] and os.read(0, 1)
    with blocked():
        os.waitpid(os.fork() or os._exit(0), 0)
    for number in signals.take():
        if number in (signal.SIGTSTP, signal.SIGCONT):
            quiet = number == signal.SIGTSTP
    if asked:
        print(quiet, flush=True)
"""


@pytest.mark.process
def test_signals_keep_their_order_while_the_master_blocks_them_to_fork() -> None:
    """Pending signals are delivered together with nested handlers, so a later one could overtake them."""
    forking = subprocess.Popen(
        [sys.executable, "-c", FORKING], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1
    )
    assert forking.stdin is not None
    assert forking.stdout is not None
    try:
        assert forking.stdout.readline() == "up\n"
        for _ in range(200):
            for name in ("USR1", "TTIN", "TTOU", "TSTP", "CONT"):
                forking.send_signal(signal.Signals[f"SIG{name}"])
            forking.stdin.write("?")
            forking.stdin.flush()
            assert forking.stdout.readline() == "False\n"
    finally:
        forking.kill()
        forking.communicate()


@pytest.mark.gate
def test_signal_is_not_lost_after_a_flood_fills_the_pipe(signals: Signals) -> None:
    for _ in range(70_000):
        os.kill(os.getpid(), signal.SIGUSR1)
    os.kill(os.getpid(), signal.SIGTERM)
    assert signals.take()[-1] == signal.SIGTERM


def test_close_restores_the_previous_handlers() -> None:
    before = signal.getsignal(signal.SIGTERM)
    made = Signals()
    assert signal.getsignal(signal.SIGTERM) != before
    made.close()
    assert signal.getsignal(signal.SIGTERM) == before
    assert signal.set_wakeup_fd(-1) == -1


#: Re-executes itself while one of its threads keeps receiving signals.
RELOADED = """
import mmap, os, signal, sys, threading, time
from batchq.master.origin import origin
from batchq.master.reload import Handover
from batchq.master.signals import Signals

began, handover = origin(), Handover.take()
with open(sys.argv[1], "r+b") as file:
    sent = mmap.mmap(file.fileno(), 8)


def send_signals():
    for number in range(1, 10_000):
        signal.pthread_kill(threading.get_ident(), signal.SIGTTIN)
        sent[:] = number.to_bytes(8, "little")
        go_on.wait()
        time.sleep(0.00002)


if handover is None:
    signals, go_on = Signals(), threading.Event()
    threading.Thread(target=send_signals, daemon=True).start()
    while not any(sent):
        time.sleep(0.001)
    fds = [os.open(os.devnull, os.O_RDWR) for _ in range(3)]
    left = Handover(
        pid=os.getpid(), board_fd=fds[0], pid_fd=None, lifeline=(fds[1], fds[2]), control_fd=None,
        master="", started_ms=0, bounds=(1, 1), want=1, shutdown_timeout_ms=0, queues=[], reloads=0, failed_reloads=0,
        signal_fds=signals.fds, is_requested_again=False, outage_since=None, outages=0, signals=signals.take(),
    )
    known = int.from_bytes(sent[:], "little")
    go_on.set()
    while int.from_bytes(sent[:], "little") < known + 10:
        time.sleep(0.001)
    left.replace_process(began)
signals = Signals(handover.signal_fds)
received = [*handover.signals, *signals.take()]
print(len(handover.signals), received.count(signal.SIGTTIN), int.from_bytes(sent[:], "little"))
"""


@pytest.mark.process
def test_signals_received_by_another_thread_survive_an_exec(tmp_path: Path) -> None:
    """The app's threads do not block signals."""
    count = tmp_path / "sent"
    count.write_bytes(bytes(8))
    done = subprocess.run(
        [sys.executable, "-c", RELOADED, str(count)], capture_output=True, text=True, timeout=DEADLINE_S, check=True
    )
    before, received, sent = map(int, done.stdout.split())
    # The last signal may have arrived before the sender counted it.
    assert sent <= received <= sent + 1
    assert received >= before + 10


def test_signal_that_arrives_while_the_handlers_are_installed_is_kept(monkeypatch):
    install = signal.signal

    def install_and_send(number, handler):
        before = install(number, handler)
        if number == signal.SIGTERM:
            monkeypatch.setattr(signal, "signal", install)
            signal.raise_signal(number)
        return before

    monkeypatch.setattr(signal, "signal", install_and_send)
    with closing(Signals()) as signals:
        assert signal.SIGTERM in signals.take()
