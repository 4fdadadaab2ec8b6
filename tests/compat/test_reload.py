"""A running master of the release reloads into the current code."""

from pathlib import Path

import psutil
import pytest

import batchq

from .deployment import RELEASE, has_commit, wait_for

pytestmark = [
    pytest.mark.extended,
    pytest.mark.skipif(not has_commit(RELEASE), reason=f"needs git and a history that contains commit {RELEASE}"),
]

#: Appended to the app. The release has no `batchq.core`.
PROBE = """
import sys
VERSION = "current" if "batchq.core" in sys.modules else "released"
app.job(name="version", result=True)(lambda: VERSION)
"""


# The released workers cannot start on Redis 8.6.2 or later.
@pytest.mark.parametrize("server", ["spool", "valkey"], indirect=True)
def test_reload_after_upgrade_in_place_runs_every_job_once(deployment, app):
    folder = deployment.folder
    deployment.install_commit(RELEASE)
    deployment.env["BATCHQ_PID_FILE"] = str(folder / "master.pid")
    with open(folder / "tasks.py", "a") as tasks:
        tasks.write(PROBE)
    (folder / "hold").touch()
    deployment.python("-c", "from tasks import block; block.enqueue('held')")
    labels = ["held"]

    def enqueue(handler):
        labels.append(f"{handler}-{len(labels)}")
        return app.enqueue(handler, [labels[-1]], max_attempts=1, result=True)

    def version():
        return app.enqueue("version", result=True).result(timeout=60)

    with deployment.running("start", "tasks:app", "-n", "2", "--shutdown-timeout", "5m") as master:
        wait_for((folder / "held.started").exists)
        assert version() == "released"
        wait_for(lambda: len(app.stats()["workers"]) == 2)
        old_workers = [psutil.Process(worker["pid"]) for worker in app.stats()["workers"]]

        deployment.install(Path(batchq.__file__).parent)
        # The release imports some modules on first use, and now finds the new files.
        for handler in ("record", "rated", "chain", "async_chain"):
            enqueue(handler).result(timeout=60)

        with deployment.running("reload") as reload:
            wait_for(lambda: enqueue("record") and reload.poll() is not None)
            assert reload.returncode == 0
        wait_for(lambda: sum(worker.is_running() for worker in old_workers) == 1)
        assert version() == "current"

        [held] = app.jobs(state="active", job="block")
        assert held.attempts == 1
        (folder / "hold").unlink()
        wait_for(lambda: not any(worker.is_running() for worker in old_workers))
        wait_for(lambda: len(deployment.runs()) >= len(labels))
        master.terminate()
        assert master.wait(60) == 0

    assert sorted(deployment.runs()) == sorted(labels)
    assert {job.state for job in app.jobs()} == {batchq.State.COMPLETED}
