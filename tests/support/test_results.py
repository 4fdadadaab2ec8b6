"""Two runs that share a results file run each test once, and a failure stays a failure."""

import subprocess
import sys

import pytest

from tests.support import ROOT
from tests.support.commands import environment
from tests.support.startup import python_path

TESTS = """
import os, pytest

SERVER = os.environ["BATCHQ__TEST_SERVERS"]

@pytest.mark.parametrize("name", [SERVER, "redis://host"])
def test_passes(name): pass

def test_fails(): assert SERVER == "redis"

@pytest.mark.skipif(SERVER == "valkey", reason="needs more")
def test_is_skipped_at_first(): pass
"""


@pytest.mark.process
def test_second_run_has_only_what_the_first_one_skipped(tmp_path):
    def run(server):
        env = environment(PYTHONPATH=python_path(ROOT), BATCHQ__TEST_RESULTS="results", BATCHQ__TEST_SERVERS=server)
        command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "-p", "tests.support.results", "-v"]
        return subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True).stdout

    (tmp_path / "test_some.py").write_text(TESTS)
    first = run("valkey")
    assert "1 failed, 2 passed, 1 skipped" in first
    assert first.index("FAILED: test_some.py::test_fails") < first.index("test_is_skipped_at_first")
    second = run("redis")
    assert "test_is_skipped_at_first PASSED" in second
    assert "1 passed, 3 deselected" in second
    seconds = [float(line.split("\t")[3]) for line in (tmp_path / "results").read_text().splitlines()]
    assert len(seconds) == 4
