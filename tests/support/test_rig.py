"""The helpers that other tests rely on to remove races."""

import contextlib
import socket
import subprocess
import sys

import pytest

from tests.support.rig import freeze, is_running, kill
from tests.support.servers import PORTS_PER_PROCESS, free_port

#: Threads that write to the inherited socket and rarely hold the interpreter lock.
WRITERS = """
import hashlib, os, threading

def write():
    while True:
        hashlib.sha256(bytes(1 << 18))
        os.write(1, b".")

for _ in range(4):
    threading.Thread(target=write).start()
"""


@pytest.mark.process
def test_no_thread_runs_after_freeze_and_no_file_is_open_after_kill():
    reader, writer = socket.socketpair()
    with reader, subprocess.Popen([sys.executable, "-c", WRITERS], stdout=writer) as process:
        try:
            writer.close()
            assert reader.recv(1)
            freeze(process.pid)
            reader.setblocking(False)
            with contextlib.suppress(BlockingIOError):
                reader.recv(1 << 20)
            assert is_running(process.pid)
            kill(process.pid)
            assert reader.recv(1) == b""
        finally:
            process.kill()


@pytest.mark.process
def test_processes_never_receive_the_same_port():
    mine = free_port()
    code = f"from tests.support.servers import free_port; print(*(free_port() for _ in range({PORTS_PER_PROCESS})))"
    theirs = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert len(theirs) == PORTS_PER_PROCESS
    assert str(mine) not in theirs
