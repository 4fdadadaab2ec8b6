"""Tests for the guardian, which kills the handlers' subprocesses when the master is killed."""

import os
import signal
import subprocess
import sys

import psutil
import pytest

from tests.support.rig import Pool, Rig, is_running
from tests.support.snippets import override
from tests.support.waiting import DEADLINE_S

APP = """
if os.path.exists("hold-imports"):
    open(f"import-{os.getpid()}", "w").close()
    hold(f"release-import-{os.getpid()}")


@app.job
def spawns():
    note("S")
    script = "sleep 300 & sleep 300 & (sleep 300; sleep 300) & echo x > made.part; mv made.part made; wait"
    subprocess.run(["sh", "-c", script])


@app.job
def short():
    note("S")
    note("E")
"""


def reload(rig: Rig, pool: Pool) -> None:
    before = rig.guardian()
    pool.send(signal.SIGHUP)
    rig.until(lambda: pool.lines("reloaded"), "the pool has reloaded")
    rig.guardian(before)


def begin_reload(rig: Rig, pool: Pool) -> None:
    """Start a reload, and hold it while the new master imports the app."""
    before = rig.guardian()
    (rig.folder / "hold-imports").touch()
    pool.send(signal.SIGHUP)
    [check] = rig.until(lambda: list(rig.folder.glob("import-*")), "the check imports")
    rig.release(f"release-{check.name}")
    rig.until((rig.folder / f"import-{pool.pid}").exists, "the new master imports the app")
    assert rig.guardians() == [before]


def kill_guardian(rig: Rig, pool: Pool) -> None:
    before = rig.guardian()
    os.kill(before, signal.SIGKILL)
    rig.guardian(before)
    assert pool.lines("guardian_ended")


def nothing(rig: Rig, pool: Pool) -> None:
    pass


@pytest.mark.slow_variants("begin_reload|nothing|kill_guardian")
@pytest.mark.parametrize("before", [nothing, begin_reload, reload, kill_guardian])
def test_subprocesses_of_handlers_end_when_the_master_is_killed(redis_rig: Rig, before: object) -> None:
    assert callable(before)
    redis_rig.app(APP)
    job = redis_rig.enqueue("spawns")
    pool = redis_rig.start(n=2)
    redis_rig.until_started(job)
    redis_rig.until((redis_rig.folder / "made").exists, "the subprocesses are running")
    before(redis_rig, pool)
    redis_rig.guardian()
    # Two shells and three sleep commands.
    redis_rig.until(lambda: len({*redis_rig.processes()} - {pool.pid, *pool.workers()}) == 5, "five programs run")
    pool.send(signal.SIGKILL)
    pool.wait()
    redis_rig.until_clean()


def test_guardian_is_small_detached_ignores_signals_and_exits_with_the_pool(redis_rig: Rig) -> None:
    redis_rig.app(APP + override("batchq.master.orphans", END_S=3600))
    pool = redis_rig.start("--pid-file", str(redis_rig.folder / "pool.pid"), n=2)
    guardian = redis_rig.guardian()
    process = psutil.Process(guardian)
    assert os.getsid(guardian) != os.getsid(pool.pid)
    assert process.terminal() is None
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGTSTP, signal.SIGUSR1):
        process.send_signal(number)
    if sys.platform == "linux":
        assert process.memory_full_info().pss < 1 << 20
        files = {os.readlink(f"/proc/{guardian}/fd/{fd}") for fd in os.listdir(f"/proc/{guardian}/fd")}
        named = {file for file in files if not file.startswith("socket:")}
        assert named == {"/dev/null", str(redis_rig.folder / "pool.pid.board")}
        assert len(files) == 3, "one socket"
    # The guardian has received the signals by the time this job has run.
    redis_rig.enqueue("short")
    redis_rig.until_counts(done=1)
    assert redis_rig.guardians() == [guardian]
    assert pool.stop() == 0
    assert not redis_rig.guardians()
    redis_rig.until(lambda: not is_running(guardian), "the guardian has exited")


WITHOUT_FREE_DESCRIPTORS = """
import os, resource, selectors
from batchq import log
from batchq.master.orphans import Guardian
from batchq.system.parent import start_time_of
from batchq.system.scoreboard import Owner, Scoreboard
from tests.support.waiting import until

log.setup("text", "info")
me = Owner(os.getpid(), start_time_of(os.getpid()), os.getsid(0), "boot")
guardian = Guardian(Scoreboard().fd, me, selectors.DefaultSelector())
before = len(os.listdir("/dev/fd"))
most = resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (10, most[1]))
guardian.run()
guardian.run()
assert guardian.fd is None
resource.setrlimit(resource.RLIMIT_NOFILE, most)
assert len(os.listdir("/dev/fd")) == before
until(lambda: guardian.run() or guardian.fd, "the guardian has started")
assert len(os.listdir("/dev/fd")) == before + 1
guardian.close()
assert len(os.listdir("/dev/fd")) == before
"""


@pytest.mark.process
def test_guardian_that_cannot_start_is_logged_and_retried_without_leaking_descriptors() -> None:
    done = subprocess.run(
        [sys.executable, "-c", WITHOUT_FREE_DESCRIPTORS],
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert done.stderr.count(" no_guardian ") == 1
