"""Tests for pools on macOS, without /proc, and with many open files."""

import contextlib
import os
import resource
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.pools import on_spool
from tests.support.rig import Rig, is_running
from tests.support.startup import python_path
from tests.support.waiting import until

pytestmark = pytest.mark.cold

APP = """
@app.job(backoff=fixed(0.2))
def run(seconds):
    note("S")
    if current_job().token == 1:
        time.sleep(seconds)
    note("E")


@app.job(timeout=0.2, max_attempts=1)
def late():
    note("S")
    time.sleep(3600)


@app.job
def spawns():
    note("S")
    if current_job().token == 1:
        child = subprocess.Popen(["sleep", "300"])
        with open("child", "w") as file:
            file.write(str(child.pid))
        os.rename("child", "child.pid")
        time.sleep(300)
    note("E")
"""

#: A sitecustomize module that imitates macOS and removes the functions that it lacks.
MACOS = """
import fcntl, os, sys
# These look at the system when they are imported.
import ctypes, psutil, selectors, subprocess

for name in "fdatasync", "memfd_create", "posix_fallocate", "sched_getaffinity":
    delattr(os, name)
fcntl.F_FULLFSYNC = 51
_fcntl = fcntl.fcntl
fcntl.fcntl = lambda fd, command, *rest: os.fsync(fd) if command == 51 else _fcntl(fd, command, *rest)
sys.platform = "darwin"
"""

#: Runs a command with an empty /proc.
HIDE_PROC = ("sh", "-c", 'mount -t tmpfs none /proc && exec "$@"', "sh")
NAMESPACE = ("unshare", "--user", "--map-root-user", "--mount")


@pytest.fixture
def macos(tmp_path: Path) -> dict[str, str]:
    """Environment variables that make a pool behave as on macOS."""
    shim = tmp_path / "macos"
    shim.mkdir()
    (shim / "sitecustomize.py").write_text(MACOS)
    return {"PYTHONPATH": python_path(shim)}


def can_hide_proc() -> bool:
    return (
        shutil.which("unshare") is not None
        and subprocess.run([*NAMESPACE, *HIDE_PROC, "true"], capture_output=True).returncode == 0
    )


def test_macos_pool_handles_crashes_and_time_limits(rig: Rig, macos: dict[str, str]) -> None:
    rig.app(APP)
    pool = rig.start(n=2, **macos)
    job = rig.enqueue("run", 3600)
    os.kill(rig.until_started(job), signal.SIGKILL)
    late = rig.enqueue("late")
    stats = rig.until_counts(done=1, dead=1)
    assert (stats.totals["crashed"], stats.totals["timed_out"]) == (1, 1)
    assert [entry.attempt for entry in rig.ledger.starts(job)] == [1, 2]
    assert "JobTimeout" in str(rig.job(late).errors[0])
    assert pool.stop() == 0


@on_spool
def test_macos_pool_ends_with_its_killed_master_and_the_next_start_recovers_its_jobs(
    rig: Rig, macos: dict[str, str]
) -> None:
    rig.app(APP)
    options = ("--pid-file", str(rig.folder / "pool.pid"), "--lease", "1h")
    pool = rig.start(*options, **macos)
    rig.guardian()
    job = rig.enqueue("spawns")
    rig.until_started(job)
    made = rig.folder / "child.pid"
    rig.until(made.exists, "the subprocess is running")
    child = int(made.read_text())
    pool.send(signal.SIGKILL)
    pool.wait()
    rig.until_clean()
    rig.until(lambda: not is_running(child), "the handler's program has ended")
    again = rig.start(*options, **macos)
    rig.until_counts(done=1, lost=1)
    assert again.stop() == 0


@on_spool
def test_macos_pool_is_reloaded(rig: Rig, macos: dict[str, str]) -> None:
    """The new master must inherit the scoreboard, which has no file name."""
    rig.app(APP)
    pool = rig.start(**macos)
    [worker] = pool.workers()
    pool.send(signal.SIGHUP)
    rig.until(lambda: pool.lines("reloaded"), "the reload is over")
    rig.until(lambda: not is_running(worker), "the old worker is gone")
    job = rig.enqueue("run", 0)
    rig.until_started(job)
    rig.until_counts(done=1)
    assert pool.stop() == 0


@on_spool
@pytest.mark.skipif(not can_hide_proc(), reason="cannot hide /proc on this host")
def test_without_proc_jobs_run_and_the_next_start_takes_over(rig: Rig) -> None:
    """Without /proc, leftover workers cannot be identified. None is killed, but their jobs are recovered."""
    rig.app(APP)
    pid_file = rig.folder / ("p" * 100)
    options = ("--pid-file", str(pid_file), "--lease", "1h")
    pool = rig.start(*options, before=(*NAMESPACE, *HIDE_PROC))
    crashed = rig.enqueue("run", 3600)
    os.kill(rig.until_started(crashed), signal.SIGKILL)
    rig.until_counts(done=1, crashed=1)
    [no_control] = pool.lines("no_control")
    assert "socket path exceeds the limit" in no_control
    job = rig.enqueue("run", 3600)
    rig.until_started(job)
    pool.send(signal.SIGKILL)
    pool.wait()
    again = rig.start(*options, before=(*NAMESPACE, *HIDE_PROC))
    rig.until_counts(done=2, lost=1)
    assert [entry.attempt for entry in rig.ledger.starts(job)] == [1, 1]
    assert again.stop() == 0


@pytest.mark.skipif(resource.getrlimit(resource.RLIMIT_NOFILE)[1] < 1300, reason="the limit on open files is too low")
def test_pool_works_if_the_app_holds_a_thousand_files_open(rig: Rig) -> None:
    """The workers then get descriptor numbers that are too high for select()."""
    rig.app(
        """
import resource
most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
held = [os.open(os.devnull, os.O_RDONLY) for _ in range(1100)]
"""
        + APP
    )
    pool = rig.start()
    job = rig.enqueue("run", 0)
    rig.until_started(job)
    rig.until_counts(done=1)
    assert not pool.lines("worker_failed")
    assert pool.stop() == 0


WITHOUT_PRCTL = """
import os, signal
from batchq.system import parent

parent._prctl = lambda *arguments: -1
pipe = os.pipe()
me = os.getpid()
if os.fork() == 0:
    parent.die_with(*pipe, parent=me)
    print(os.getpid(), flush=True)
signal.pause()
"""


@pytest.mark.process
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has prctl")
def test_child_dies_with_its_parent_if_prctl_is_forbidden() -> None:
    with subprocess.Popen([sys.executable, "-c", WITHOUT_PRCTL], stdout=subprocess.PIPE, text=True) as parent:
        assert parent.stdout is not None
        child = int(parent.stdout.readline())
        parent.kill()
    try:
        until(lambda: not is_running(child), "the child is gone")
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.kill(child, signal.SIGKILL)
