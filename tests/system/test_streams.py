"""Tests for pools with closed or unwritable standard streams, or with few file descriptors."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from batchq.master.control import ask
from batchq.master.spawn import SPARE_FDS
from batchq.system import streams
from tests.support.facilities import needs_dev_full, needs_proc
from tests.support.pools import on_redis, on_spool
from tests.support.rig import Pool, Rig
from tests.support.waiting import DEADLINE_S

APP = """
# manage.py imports this module before batchq can replace the streams.
if sys.argv[0] != "manage.py":
    print("imported")


@app.job(backoff=fixed(0.05))
def prints(number):
    note("S")
    print("x" * 20_000, flush=True)
    print("y" * 20_000, file=sys.stderr)
    note("E")


@app.job(backoff=fixed(0.05))
def crashes():
    note("S")
    if current_job().attempt == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    note("E")


@app.job(max_attempts=1)
def reads_and_opens():
    note("S")
    child = subprocess.run([sys.executable, "-c", "import sys; print(repr(sys.stdin.read()))"], capture_output=True)
    assert child.stdout.strip() == b"''", child
    # No other file may have taken the standard descriptors.
    for fd in (0, 1, 2):
        name = os.readlink(f"/proc/self/fd/{fd}")
        assert name == os.devnull or name.endswith(".log"), name
    note("E")
"""


def redirected(how: str) -> tuple[str, ...]:
    """Return a command prefix that applies these shell redirections."""
    return ("sh", "-c", f'exec "$@" {how}', "sh")


def exercise_pool(rig: Rig, pool: Pool) -> None:
    """Take the pool through printing jobs, a crash, a reload and a clean stop."""
    ids = rig.enqueue_many("prints", [(number,) for number in range(20)])
    crash = rig.enqueue("crashes")
    rig.until_counts(done=21)
    before = status(rig)["reloads"]
    pool.send(signal.SIGHUP)
    rig.until(lambda: (report := status(rig))["reloads"] > before and report["state"] == "running", "reloaded")
    ids += rig.enqueue_many("prints", [(number,) for number in range(20)])
    rig.until_counts(done=41)
    assert all([entry.attempt for entry in rig.ledger.starts(job)] == [1] for job in ids)
    assert [entry.attempt for entry in rig.ledger.starts(crash)] == [1, 2]
    assert pool.stop() == 0
    rig.until_clean()
    assert not rig.store.leases("default").ends


def status(rig: Rig) -> dict[str, int]:
    return ask(str(rig.folder / "pool.pid.sock"), {"do": "status"}, DEADLINE_S)


def start(rig: Rig, how: str) -> Pool:
    rig.app(APP)
    pid_file = str(rig.folder / "pool.pid")
    pool = rig.start("--pid-file", pid_file, n=2, ready=False, before=redirected(how))
    return pool.wait_ready(2)


@pytest.mark.slow_variants("no-stdin")
@on_spool
@pytest.mark.parametrize("how", ["<&-", "<&- >&- 2>&-"], ids=["no-stdin", "none"])
@needs_proc
def test_descriptors_of_closed_streams_are_not_reused_for_other_files(rig: Rig, how: str) -> None:
    pool = start(rig, how)
    rig.enqueue("reads_and_opens")
    rig.until_counts(done=1)
    pool.send(signal.SIGHUP)
    rig.until(lambda: status(rig)["reloads"] == 1, "the pool has reloaded")
    rig.enqueue("reads_and_opens")
    rig.until_counts(done=2)
    assert pool.stop() == 0


@on_spool
@pytest.mark.usefixtures("both_launchers")
def test_pool_works_after_the_log_reader_exits(rig: Rig) -> None:
    pipe = rig.folder / "log.pipe"
    os.mkfifo(pipe)
    reader = os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)
    pool = start(rig, f">{pipe} 2>&1")
    assert b"started" in os.read(reader, 65536)
    os.close(reader)
    exercise_pool(rig, pool)


@on_spool
@needs_dev_full
@pytest.mark.usefixtures("both_launchers")
def test_pool_works_when_the_log_is_on_a_full_disk(rig: Rig) -> None:
    exercise_pool(rig, start(rig, ">/dev/full 2>&1"))


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A separate file system of 64 KiB."""
    disk = tmp_path / "disk"
    disk.mkdir()
    made = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=64k", "none", str(disk)], capture_output=True, text=True, check=False
    )
    if made.returncode:
        pytest.skip(f"cannot mount a file system: {made.stderr.strip()}")
    yield disk
    subprocess.run(["umount", "-l", str(disk)], check=True)


def test_log_reports_lost_output_once_its_disk_has_space(redis_rig: Rig, small_disk: Path) -> None:
    log = small_disk / "log"
    pool = start(redis_rig, f">>{log} 2>&1")
    filler = small_disk / "filler"
    with contextlib.suppress(OSError), filler.open("wb", buffering=0) as file:
        while True:
            file.write(b"x" * 512)
    redis_rig.enqueue_many("prints", [(number,) for number in range(5)])
    redis_rig.until_counts(done=5)
    # Cause a log event that cannot be written.
    pool.send(signal.SIGTTIN)
    pool.wait_ready(3)
    filler.unlink()
    # The handlers' output has filled the rest of the log.
    os.truncate(log, 0)
    pool.send(signal.SIGTTOU)
    redis_rig.until(lambda: "output_lost" in log.read_text(errors="replace"), "the lost output is logged")
    [line] = [line for line in log.read_text(errors="replace").splitlines() if "output_lost" in line]
    assert " warning output_lost bytes=" in line
    assert "No space left on device" in line
    assert pool.stop() == 0


FORKS = """
import os, sys, threading, time
from batchq.system import streams

streams.secure()


def chatter():
    while True:
        sys.stderr.write("x" * 50 + chr(10))


for _ in range(2):
    threading.Thread(target=chatter, daemon=True).start()
for _ in range(15):
    pid = os.fork()
    if pid == 0:
        print("mine", file=sys.stderr, flush=True)
        os._exit(0)
    until = time.monotonic() + 60
    while not os.waitpid(pid, os.WNOHANG)[0]:
        if time.monotonic() > until:
            os.kill(pid, 9)
            os._exit(9)
        time.sleep(0.002)
os._exit(0)
"""


@pytest.mark.process
def test_child_forked_while_a_thread_prints_can_write() -> None:
    done = subprocess.run([sys.executable, "-c", FORKS], stderr=subprocess.DEVNULL, timeout=100, check=False)
    assert done.returncode == 0, "a child hangs"


def limited(files: int) -> tuple[str, ...]:
    return ("sh", "-c", f'ulimit -n {files}; exec "$@"', "sh")


@on_redis
def test_low_descriptor_limit_runs_fewer_workers_and_logs_the_reason(rig: Rig) -> None:
    rig.app(APP)
    options = ("--pid-file", str(rig.folder / "pool.pid"))
    # Each worker takes two of the master's descriptors, so 16 workers cannot fit.
    pool = rig.start(*options, n=16, ready=False, before=limited(SPARE_FDS + 28))
    rig.until(lambda: pool.lines("fork_failed"), "a fork has failed")
    assert "Too many open files" in pool.lines("fork_failed")[0]
    assert "ulimit -n" in pool.lines("fork_failed")[0]
    rig.until(lambda: len(pool.registered("default")) >= 2, "some workers are registered")
    old = pool.workers()
    ids = rig.enqueue_many("prints", [(number,) for number in range(50)])
    rig.until_counts(done=50)
    pool.send(signal.SIGHUP)
    rig.until(lambda: not set(old) & set(pool.workers()), "all have been replaced")
    ids += rig.enqueue_many("prints", [(number,) for number in range(50)])
    rig.until_counts(done=100)
    assert all([entry.attempt for entry in rig.ledger.starts(job)] == [1] for job in ids)
    assert not pool.lines("store_unavailable")
    assert pool.stop() == 0


@pytest.mark.slow_variants("20")
@pytest.mark.parametrize("files", [12, 20])
def test_too_few_descriptors_for_any_worker_end_the_pool(redis_rig: Rig, files: int) -> None:
    redis_rig.app(APP)
    pool = redis_rig.start("--pid-file", str(redis_rig.folder / "pool.pid"), ready=False, before=limited(files))
    assert pool.wait() in (1, 3, 4)
    assert "Too many open files" in pool.log()
    assert "Traceback" not in pool.log()


@pytest.mark.process
def test_streams_close_silently_at_interpreter_exit() -> None:
    """Python clears the globals of a module that is still referenced at exit. `-X dev` reports errors in `close`."""
    code = "import sys; from batchq.system import streams; streams.secure(); sys.kept = streams"
    done = subprocess.run([sys.executable, "-X", "dev", "-c", code], capture_output=True, text=True, check=True)
    assert "AttributeError" not in done.stderr


@pytest.mark.process
@pytest.mark.parametrize("unbuffered", ["", "1"])
def test_printed_line_reaches_a_pipe_at_once_and_in_one_write(unbuffered):
    code = (
        "import os; from batchq.system import streams; streams.secure();"
        "print('one', end=' '); os.write(1, b'other\\n'); print('line'); os._exit(0)"
    )
    env = {**os.environ, "PYTHONUNBUFFERED": unbuffered}
    assert subprocess.run([sys.executable, "-c", code], env=env, capture_output=True).stdout == b"other\none line\n"


STALLED = """
import os, socket, sys
from batchq.system import streams

socket.setdefaulttimeout(3600)
streams.WRITE_TIMEOUT_S = 0.01
streams._reopen_nonblocking = lambda fd: None  # As for another user's pipe.
streams.secure()
for number in range(30_000):
    print("paid invoice", number)
assert os.get_blocking(1), "the writes of subprocesses would fail"
os.dup2(2, 1)
print("redirected")
"""


@pytest.mark.slow_variants("socket")
@needs_proc
@pytest.mark.process
@pytest.mark.parametrize("kind", ["socket", "pipe"])
def test_stalled_reader_loses_only_the_lines_that_do_not_fit_its_buffer(kind):
    reader, writer = os.pipe() if kind == "pipe" else (end.detach() for end in socket.socketpair())
    command = [sys.executable, "-X", "dev", "-c", STALLED]
    done = subprocess.run(command, stdout=writer, stderr=subprocess.PIPE, text=True, timeout=DEADLINE_S)
    os.close(writer)
    with open(reader) as log:
        lines = log.read().splitlines()
    assert (done.returncode, done.stderr) == (0, "redirected\n")
    assert 150 <= len(lines) < 30_000
    assert lines == [f"paid invoice {number}" for number in range(len(lines))]


@needs_proc
def test_waiting_write_uses_room_that_the_socket_does_not_report(monkeypatch):
    """Each wait lasts for its whole timeout, while a steady reader makes room that other workers compete for."""
    reader, writer = socket.socketpair()
    with reader, writer:
        with contextlib.suppress(BlockingIOError):
            while True:
                writer.send(b"x" * 100, socket.MSG_DONTWAIT)
        now_s = 0.0

        def wait_for_room(timeout_s):
            nonlocal now_s
            now_s += timeout_s
            if now_s < streams.WRITE_TIMEOUT_S / 2:
                reader.recv(1000)

        file = streams._LossyFile(writer.fileno())
        monkeypatch.setattr(streams, "monotonic", lambda: now_s)
        monkeypatch.setattr(file, "_wait_for_room", wait_for_room)
        file.write(b"paid\n")
        assert reader.recv(10**7).endswith(b"paid\n")
