"""Tests for commands that run as PID 1 of a container."""

import os
import signal
import subprocess
import sys

import psutil
import pytest

from tests.support.namespaces import NAMESPACE, can_be_pid_one
from tests.support.pools import on_spool
from tests.support.rig import Rig, is_running

APP = """
@app.job
def leaves_an_orphan():
    note("S")
    if os.fork() == 0:
        # A session of its own, so that it outlives its worker's group; its parent ends before it does.
        os.setsid()
        if os.fork() == 0:
            time.sleep(0.3)
        os._exit(0)
    os.wait()
    note("E")


@app.job
def run(seconds):
    note("S")
    time.sleep(seconds)
    note("E")
"""


pytestmark = pytest.mark.skipif(not can_be_pid_one(), reason="this host allows no PID namespace")


@on_spool
def test_master_as_pid_one_reaps_orphans_and_stops_gracefully(rig: Rig) -> None:
    rig.app(APP)
    jobs = rig.enqueue_many("leaves_an_orphan", [()] * 5)
    shell = rig.start(ready=False, before=NAMESPACE)
    rig.until_counts(done=5)
    [master] = rig.until(lambda: psutil.Process(shell.pid).children(), "the master runs")
    assert "pid=1" in shell.lines("started")[0]

    def children() -> list[int]:
        return [child.pid for child in master.children()]

    rig.until(lambda: len(children()) == 1 and is_running(children()[0]), "only the worker is left, and no zombie")
    long = rig.enqueue("run", 0.4)
    rig.until_started(long)
    os.kill(master.pid, signal.SIGTERM)
    assert shell.wait() == 0
    assert rig.stats().totals["completed"] == 6
    assert len(rig.ledger.ends()) == len(jobs) + 1
    rig.until_clean()


@pytest.mark.slow_variants("ingress|dashboard|status|no-preload|metrics")
@on_spool
@pytest.mark.parametrize(
    ("command", "number"),
    [
        ("start", signal.SIGTERM),
        ("start --no-preload", signal.SIGQUIT),
        ("metrics --port 0", signal.SIGTERM),
        ("ingress --port 0 --token tulip-garden-tulip-garden", signal.SIGTERM),
        ("dashboard --port 0", signal.SIGTERM),
        ("status --watch", signal.SIGTERM),
    ],
)
def test_command_stops_during_the_import_of_the_app(rig: Rig, command: str, number: int) -> None:
    rig.app("open('importing', 'w').close()\nhold()")
    with subprocess.Popen(
        [*NAMESPACE, sys.executable, "-m", "batchq", *command.split()],
        cwd=rig.folder,
        env=rig.env(BATCHQ_APP="app:app"),
    ) as container:
        try:
            rig.until((rig.folder / "importing").exists, "the import has begun")
            [first] = psutil.Process(container.pid).children()
            first.send_signal(number)
            assert rig.until(container.poll, "the command has stopped") == 128 + number
        finally:
            container.kill()
