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


FIXTURES = """
import time, pytest

@pytest.fixture
def waits():
    time.sleep(0.01)
    yield
    time.sleep(0.02)

@pytest.fixture
def breaks():
    yield
    raise RuntimeError

def test_waits(waits): pass

def test_fails_in_teardown(breaks): pass
"""

pytestmark = pytest.mark.process


def run(folder, server):
    env = environment(PYTHONPATH=python_path(ROOT), BATCHQ__TEST_RESULTS="results", BATCHQ__TEST_SERVERS=server)
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "-p", "tests.support.results", "-v"]
    return subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True).stdout


def results(folder):
    return [line.split("\t") for line in (folder / "results").read_text().splitlines()]


def test_second_run_has_only_what_the_first_one_skipped(tmp_path):
    (tmp_path / "test_some.py").write_text(TESTS)
    first = run(tmp_path, "valkey")
    assert "1 failed, 2 passed, 1 skipped" in first
    assert first.index("FAILED: test_some.py::test_fails") < first.index("test_is_skipped_at_first")
    second = run(tmp_path, "redis")
    assert "test_is_skipped_at_first PASSED" in second
    assert "1 passed, 3 deselected" in second
    assert len(results(tmp_path)) == 4


def test_a_line_includes_the_time_and_the_failure_of_fixtures(tmp_path):
    (tmp_path / "test_some.py").write_text(FIXTURES)
    run(tmp_path, "redis")
    waited, broken = results(tmp_path)
    assert (waited[0], broken[0]) == ("passed", "failed")
    setup, _, teardown = map(float, waited[3:])
    assert setup >= 0.01
    assert teardown >= 0.02
