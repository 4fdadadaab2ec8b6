"""Tests for the process titles that `ps` shows if setproctitle is installed."""

import signal
import subprocess
import sys

import psutil
import pytest

from batchq.system import titles
from tests.support.rig import Rig

pytestmark = pytest.mark.cold

APP = """
@app.job
def gated():
    note("S")
    while not os.path.exists("gate"):
        time.sleep(0.01)
"""


def title(pid: int) -> str:
    return " ".join(psutil.Process(pid).cmdline()).strip()


def test_titles_are_not_set_on_macos(monkeypatch):
    monkeypatch.setattr(sys, "platform", "darwin")
    assert titles._library.__wrapped__() is None


@pytest.mark.skipif(sys.platform != "linux", reason="titles are set only on Linux")
def test_titles_name_state_and_job(redis_rig: Rig) -> None:
    redis_rig.app(APP)
    # As in production, let the titles use the memory of the environment.
    pool = redis_rig.start(n=2, before=("env", "-u", "SPT_NOENV"))
    until = redis_rig.until
    until(lambda: title(pool.pid) == "batchq: master of batchq: running, 2 workers", "the master has its title")
    until(
        lambda: {title(pid) for pid in pool.workers()} == {"batchq: worker of batchq: idle"},
        "the workers have their titles",
    )
    job = redis_rig.enqueue("gated")
    worker = redis_rig.until_started(job)
    assert title(worker) == f"batchq: worker of batchq: gated {job} of default"
    pool.send(signal.SIGTSTP)
    until(lambda: title(pool.pid) == "batchq: master of batchq: quiet, 2 workers", "the pool is quiet")
    (redis_rig.folder / "gate").touch()
    until(
        lambda: {title(pid) for pid in pool.workers()} == {"batchq: worker of batchq: quiet"}, "the workers are quiet"
    )
    assert pool.stop() == 0


@pytest.mark.process
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux takes a process's name from its title")
def test_title_leaves_the_thread_count_where_python_reads_it():
    """Python splits this file at spaces, and warns at a fork if the 20th field is above 1."""
    code = """
from batchq.system.titles import Title
Title("master of shop").say("running")
print(open("/proc/self/stat").read())
"""
    assert subprocess.check_output([sys.executable, "-c", code], text=True).split()[19] == "1"
