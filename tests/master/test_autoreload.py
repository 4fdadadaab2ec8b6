"""Tests for `--autoreload`, which reloads the pool when a file of the app changes."""

import importlib.util
import os
import subprocess
import sys
import time

import pytest

from tests.support.rig import Rig
from tests.support.waiting import DEADLINE_S

APP = """
@app.job
def version():
    note(%r)
"""


@pytest.mark.skipif(
    importlib.util.find_spec("watchfiles") is None, reason="watchfiles is not installed: pip install -e '.[dev-reload]'"
)
def test_changed_file_reloads_the_pool_and_a_broken_file_is_logged(redis_rig: Rig) -> None:
    redis_rig.app(APP % "V1")
    pool = redis_rig.start("--autoreload")

    def runs(version: str) -> bool:
        job = redis_rig.enqueue("version")
        redis_rig.until(lambda: redis_rig.ledger.entries(job=job), "the job has run")
        return redis_rig.ledger.entries(job=job)[0].kind == version

    assert runs("V1")
    # The watcher may still be starting, so write the file again until a reload begins.
    written = 0.0
    for version in ("V2", "V3"):

        def is_new(version: str = version, reloads: int = len(pool.lines("reloading"))) -> bool:
            nonlocal written
            is_seen = len(pool.lines("reloading")) > reloads
            if not written or (not is_seen and time.monotonic() > written + 3):
                redis_rig.app(APP % version + f"# {os.urandom(4).hex()}\n")
                written = time.monotonic()
            return runs(version)

        redis_rig.until(is_new, f"{version} runs")
        written = 0.0
    redis_rig.until(lambda: pool.lines("reloaded"), "the pool has reloaded")
    redis_rig.app("import no_such_module_at_all\n")
    redis_rig.until(lambda: pool.lines("reload_failed"), "the event is logged")
    assert "no_such_module_at_all" in pool.lines("reload_failed")[0]
    assert pool.stop() == 0
    redis_rig.until_clean()


def test_autoreload_without_watchfiles_names_the_package_to_install(redis_rig: Rig) -> None:
    redis_rig.app(APP % "V1")
    hidden = "import sys; sys.modules['watchfiles'] = None; from batchq.cli import main; sys.exit(main())"
    done = subprocess.run(
        [sys.executable, "-c", hidden, "start", "app:app", "--autoreload"],
        cwd=redis_rig.folder,
        env=redis_rig.env(),
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert done.returncode == 2
    assert "pip install watchfiles" in done.stderr
    assert done.stderr.count("\n") == 1
