"""A Celery project with a producer in the test's process, and real pools."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.commands import environment
from tests.support.dependencies import require
from tests.support.servers import die_with_parent, flavours
from tests.support.startup import python_path
from tests.support.waiting import DEADLINE_S, until

MODULE = """
from tests.support import celery_project as project

app = project.create({url!r}, {prefix!r}, {folder!r})
project.record_signals(app)
"""

#: Time limits wait for a task's first note and spare its later attempts. Only a deaf task is killed.
PATIENT_LIMITS = """
from batchq.celery.interrupts import Interrupts
from batchq.master.tasks import health

enforce, kill, on_soft_limit = health.LimitWatch._enforce_time, health._kill_for, Interrupts._on_soft_limit

def enforce_after_note(self, child, entry, run):
    if run.token == 1 and app.notes(run.id):
        enforce(self, child, entry, run)

def kill_if_deaf(child, entry, run, grace_ms):
    if app.notes(run.id) == ["deaf"]:
        kill(child, entry, run, grace_ms)

def soft_limit_while_held(self, signum, frame):
    if frame.f_code.co_name == "hold":
        on_soft_limit(self, signum, frame)

health.LimitWatch._enforce_time, health._kill_for = enforce_after_note, kill_if_deaf
Interrupts._on_soft_limit = soft_limit_while_held
"""


class Site:
    """`site.task("add")` is a task, and `site.jobs` the batchq App that stores it."""

    def __init__(self, url, folder, source=""):
        from tests.support import celery_project as project

        prefix = f"t{os.urandom(6).hex()}"
        self.folder = folder
        self.app = project.create(url, prefix, folder)
        self.notes = self.app.notes
        self.settings = {"BATCHQ_SPOOL": str(folder / "spool")}
        self.env = environment(**self.settings, PYTHONPATH=python_path(Path(__file__).parents[2]))
        (folder / "shop.py").write_text(MODULE.format(url=url, prefix=prefix, folder=str(folder)) + source)

    @property
    def jobs(self):
        return self.app.connection_for_write().transport.sender.app

    def task(self, name):
        return self.app.tasks[name]

    def job(self, result, state):
        def find():
            job = self.jobs.get(result.id)
            return job if job is not None and job.state == state else None

        return until(find, f"the job is {state}")

    def until_gone(self, result):
        until(lambda: self.jobs.get(result.id) is None, "the job has ended")

    def until_noted(self, key, count=1):
        until(lambda: len(self.notes(key)) >= count, f"{count} notes for {key}")
        return self.notes(key)

    def run(self, *args, code=0):
        command = [sys.executable, "-m", *args]
        done = subprocess.run(command, cwd=self.folder, env=self.env, capture_output=True, text=True, timeout=100)
        assert code in (None, done.returncode), done.stdout + done.stderr
        return done.stdout + done.stderr

    def burst(self, *flags):
        return self.run("batchq", "start", "-n", "1", "--burst=ready", *flags, "shop:app")

    @contextmanager
    def pool(self, *flags):
        command = [sys.executable, "-m", "batchq", "start", "--shutdown-timeout", "1s", "--grace", "200ms", *flags]
        process = subprocess.Popen([*command, "shop:app"], cwd=self.folder, env=self.env, preexec_fn=die_with_parent)
        try:
            yield process
        finally:
            process.send_signal(signal.SIGTERM)
            process.wait(DEADLINE_S)


@contextmanager
def opened(servers, folder, source=""):
    require("celery")
    from celery._state import _get_active_apps

    # The apps of earlier tests exist until they are collected, and batchq would warn of them.
    earlier = set(_get_active_apps())
    site = Site(servers.get(flavours()[0]).url, folder, source)
    with pytest.MonkeyPatch.context() as patch, site.app:
        patch.setattr("batchq.celery.other_apps._get_active_apps", lambda: set(_get_active_apps()) - earlier)
        for name, value in site.settings.items():
            patch.setenv(name, value)
        yield site
        # Results unsubscribe when they are collected, which may be after the server has stopped.
        consumer = site.app.backend.result_consumer
        consumer.stop()
        consumer._pubsub = None


@pytest.fixture
def site(servers, tmp_path):
    """A project without a pool."""
    with opened(servers, tmp_path) as site:
        yield site


@pytest.fixture(scope="module")
def live(servers, tmp_path_factory, starts_processes):
    """A project with a pool of two workers."""
    with (
        opened(servers, tmp_path_factory.mktemp("live"), PATIENT_LIMITS) as site,
        site.pool("-n", "2", "--lease", "3s"),
    ):
        until(site.app.control.ping, "the pool has published its status")
        yield site
