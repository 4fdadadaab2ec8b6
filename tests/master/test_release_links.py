"""Tests for deployments that move a link named `current` to a new release."""

import shutil
import signal

import pytest

from tests.support.forked import run_forked
from tests.support.pools import on_spool
from tests.support.waiting import DEADLINE_S

pytestmark = on_spool


def deploy(rig, number, settings=""):
    """Make a release current. Its spool is named through its own link to the shared folder."""
    release = rig.folder / f"release-{number}"
    release.mkdir()
    rig.app(f"@app.job\ndef version():\n    note('S{number}')\n")
    (rig.folder / "app.py").rename(release / "app.py")
    (release / "var").symlink_to(rig.folder)
    (release / "pyproject.toml").write_text(f'[tool.batchq]\nurl = "spool:var/spool"\n{settings}')
    (rig.folder / "current").unlink(missing_ok=True)
    (rig.folder / "current").symlink_to(release)


def start(rig, *args):
    pool = rig.start(*args, before=("sh", "-c", 'unset BATCHQ_URL; cd current && exec "$@"', "sh"))
    rig.until(lambda: len(rig.store.masters()) == len(rig.pools), "the master has reported")
    return pool


def command(rig, *args):
    ended, _, errors = run_forked(list(args), b"", rig.folder / "current", rig.env(), DEADLINE_S)
    assert ended == 0, errors


def until_second_release_runs(rig, pool):
    rig.until(lambda: pool.lines("reloaded") or pool.lines("reload_failed"), "the reload has ended")
    assert "release-2" in "".join(pool.lines("reloaded"))
    rig.until(lambda: len(pool.workers()) == 1, "the old worker has exited")
    job = rig.enqueue("version")
    rig.until(lambda: rig.ledger.entries("S2", job), "new code runs")


@pytest.mark.slow_variants("no-pid-file")
@pytest.mark.parametrize("settings", ["", 'pid_file = "var/pid"'], ids=["no-pid-file", "linked-pid-file"])
def test_reload_and_stop_work_after_the_old_release_was_deleted(rig, settings):
    deploy(rig, 1, settings)
    pool = start(rig)
    deploy(rig, 2, settings)
    shutil.rmtree(rig.folder / "release-1")
    command(rig, "reload", "--wait", "0s")
    until_second_release_runs(rig, pool)
    deploy(rig, 3, settings)
    command(rig, "stop")
    assert pool.wait() == 0


@pytest.mark.parametrize("path", ["pid", pytest.param("{}/current/pid", marks=pytest.mark.slow)])
def test_pid_file_inside_the_release_does_not_prevent_a_reload(rig, path):
    deploy(rig, 1)
    pool = start(rig, "--pid-file", path.format(rig.folder))
    deploy(rig, 2)
    pool.send(signal.SIGHUP)
    until_second_release_runs(rig, pool)


def test_stop_prefers_the_pool_that_runs_the_current_release(rig):
    deploy(rig, 1)
    old = start(rig)
    deploy(rig, 2)
    new = start(rig)
    command(rig, "stop")
    assert new.wait() == 0
    assert old.process.poll() is None
