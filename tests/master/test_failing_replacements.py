"""A pool outlasts workers that cannot start only if it has lost a worker to an interrupt."""

import json
import signal
import subprocess
import sys

import pytest

from tests.support.pool_commands import call
from tests.support.pools import on_spool
from tests.support.snippets import FAST_STATUS, override, time_limits_after
from tests.support.waiting import DEADLINE_S

pytestmark = on_spool

APP = """
@app.on_worker_start
def connect():
    if os.path.exists("hung"):
        hold("never")
    if os.path.exists("down"):
        raise ConnectionError("no answer from postgres://shop:hunter2@db/shop")


@app.job(timeout=0.01, max_attempts=1, threads=True)
def hang(state="down"):
    open(state, "w").close()
    note("R")
    hold("never")


@app.job(max_attempts=1, threads=True)
def crash():
    open("down", "w").close()
    os._exit(1)


@app.job(threads=True)
def work():
    pass
"""
APP += FAST_STATUS + override("batchq.master.group", MAX_BOOT_WAIT_S=0.1) + time_limits_after("R")


def problems(rig):
    found = json.loads(call(rig, "status", "--json").out)["problems"]
    return [one["text"] for one in found if one["kind"] == "workers_cant_start"]


@pytest.mark.parametrize(
    "flags",
    [("--grace", "1h"), pytest.param(("-c", "2", "--grace", "0"), marks=pytest.mark.slow)],
    ids=["left", "killed"],
)
def test_pool_says_why_it_has_no_worker_and_recovers(rig, flags):
    rig.app(APP)
    pool = rig.start("--pid-file", "pid", *flags)
    rig.enqueue("hang")
    rig.until(lambda: pool.lines("workers_cant_start"), "the replacements have failed")
    [text] = rig.until(lambda: problems(rig), "the problem is published")
    assert "ConnectionError: no answer" in text
    assert "hunter2" not in text
    doctor = call(rig, "doctor")
    assert doctor.code == 1
    assert "ConnectionError" in doctor.out

    pool.send(signal.SIGHUP)
    rig.until(lambda: len(pool.lines("workers_cant_start")) == 2, "they have failed again after a reload")
    (rig.folder / "down").unlink()
    rig.enqueue("work")
    rig.until_counts(done=1)
    rig.until(lambda: not problems(rig), "the problem has ended")
    assert pool.stop() == 0


def test_timeout_whose_worker_was_replaced_does_not_keep_the_pool(rig):
    rig.app(APP)
    rig.enqueue("hang", "up")
    rig.enqueue("crash")
    assert rig.start("--grace", "1h", ready=False).wait() == 3


@pytest.mark.slow
def test_one_interrupted_worker_keeps_the_pool_and_ping_fails(rig):
    rig.app(APP)
    pool = rig.start("--grace", "1h", "--boot-timeout", "100ms", "--pid-file", "pid", n=2)
    rig.until(lambda: call(rig, "workers").out.count("idle") == 2, "both have booted")
    rig.enqueue("hang")
    rig.until(lambda: pool.lines("worker_failed"), "the first has left")
    rig.enqueue("crash")
    rig.until(lambda: "No worker could start" in call(rig, "ping", "--pid-file", "pid").err, "ping fails")
    assert pool.stop() == 0


@pytest.mark.slow
def test_start_hook_that_hangs_is_reported_until_a_reload(rig):
    rig.app(APP)
    pool = rig.start("--grace", "1h", "--boot-timeout", "100ms")
    rig.enqueue("hang", "hung")
    rig.until_counts(dead=1)
    assert "have not returned" in rig.until(lambda: problems(rig), "the problem is published")[0]
    assert "connect on first use" in pool.lines("boot_timed_out")[0]
    (rig.folder / "hung").unlink()
    pool.send(signal.SIGHUP)
    rig.enqueue("work")
    rig.until_counts(done=1)


def test_burst_ends_after_boot_timeout(rig):
    rig.app(APP)
    rig.enqueue_many("hang", [()] * 2)
    assert rig.start("--burst", "--grace", "1h", "--boot-timeout", "1s", ready=False).wait() == 3


@pytest.mark.slow
def test_pool_of_a_program_ends_after_boot_timeout(rig):
    rig.app(APP)
    program = "from app import *\nwith app.pool(processes=1, boot_timeout=1): hang.enqueue_many([()] * 2)"
    ran = subprocess.run(
        [sys.executable, "-c", program],
        cwd=rig.folder,
        env=rig.env(),
        capture_output=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert b"its workers cannot start" in ran.stderr


MAP = """
import os, time, batchq
from batchq.master import group
from batchq.master.local_pool import LocalPool

def connect():
    if os.path.exists("started"):
        raise ConnectionError
    open("started", "w").close()

def create(self, app, settings, **options):
    app.on_worker_start(connect)
    original(self, app, settings | {"boot_timeout": 1}, **options)

original, LocalPool.__init__ = LocalPool.__init__, create
group.MAX_BOOT_WAIT_S = 0.01
list(batchq.map(time.sleep, [3600] * 3, processes=1, timeout=0.05, return_exceptions=True))
"""


@pytest.mark.slow
def test_map_ends_after_boot_timeout(rig):
    ran = subprocess.run(
        [sys.executable, "-c", MAP], cwd=rig.folder, capture_output=True, timeout=DEADLINE_S, check=False
    )
    assert ran.returncode == 1
    assert b"its workers cannot start" in ran.stderr


def test_reload_whose_workers_cannot_start_is_reported_while_the_old_ones_work(rig):
    rig.app(APP)
    pool = rig.start()
    # A worker registers before its start hook runs, so only a finished job shows that the hook has passed.
    rig.enqueue("work")
    rig.until_counts(done=1)
    (rig.folder / "down").touch()
    pool.send(signal.SIGHUP)
    [text] = rig.until(lambda: problems(rig), "the problem is published")
    assert "ConnectionError: no answer" in text
    assert "ConnectionError" in call(rig, "doctor").out
    rig.enqueue("work")
    rig.until_counts(done=2)
    (rig.folder / "down").unlink()
    rig.until(lambda: pool.lines("reloaded") and not problems(rig), "the reload has finished")
