"""The pytest plugin, run in a separate project."""

import tomllib
from pathlib import Path

import pytest

from batchq.core.settings import config
from tests.support.program import Program

TASKS = """
from batchq import App
app = App()

@app.job
def divide(by):
    1 / by

app.schedule(divide, every=1, args=[1])
"""
TESTS = """
from datetime import UTC, datetime, timedelta
import pytest
from tasks import app, divide

pytestmark = pytest.mark.batchq(raises=True)

@pytest.fixture(scope="session", autouse=True)
def seeds_the_database():
    divide.enqueue_in("30d", 1)

@pytest.fixture(autouse=True)
def enqueues_early():
    divide.enqueue(1)

def test_defaults(batchq_jobs):
    divide.enqueue_at(datetime.now(UTC) + timedelta(hours=1), 1)
    assert len(batchq_jobs.run_for(3600)) == 2

@pytest.mark.batchq(inline=True)
def test_markers_add_up_and_need_no_argument():
    with pytest.raises(ZeroDivisionError):
        divide.enqueue(0)

@pytest.mark.batchq(schedules="stored")
def test_saved_schedule_runs_without_the_declared_one(batchq_jobs):
    app.save_schedule(divide, name="daily", every="1d", args=[1])
    assert len(batchq_jobs.run_for("2d")) == 1 + 2

def test_saved_schedule_that_is_not_due_gives_no_warning():
    app.save_schedule(divide, name="daily", every="1d", args=[1])

def test_skipped_tick_gives_a_warning(batchq_jobs):
    app.save_schedule(divide, name="daily", every="1d", args=[1])
    assert len(batchq_jobs.run_for("2d")) == 1
"""


@pytest.mark.process
def test_the_fixture_finds_the_app_and_follows_markers(tmp_path):
    project = tomllib.loads((Path(__file__).parents[1] / "pyproject.toml").read_text())["project"]
    [plugin] = project["entry-points"]["pytest11"].values()
    files = {"tasks.py": TASKS, "test_tasks.py": TESTS, "pyproject.toml": '[tool.batchq]\napp = "tasks"\n'}
    program = Program(tmp_path, files, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    warnings = ("-W", "error", "-W", "always:A schedule that this test saved")
    output = program.run("-m", "pytest", "-p", plugin, "--strict-markers", *warnings).stdout
    assert "5 passed, 1 warning" in output
    assert "::test_skipped_tick_gives_a_warning" in output
    assert not (tmp_path / "spool").exists()


SESSION_FIXTURES = """
import os
import pytest

@pytest.fixture(scope="session", autouse=True)
def database():
    os.environ["DATABASE"] = "test"

@pytest.fixture(scope="session")
def tasks():
    import tasks
    tasks.divide.enqueue(1)
    return tasks

@pytest.fixture
def colour(monkeypatch):
    monkeypatch.setenv("COLOUR", "red")

@pytest.mark.batchq
def test_database(tasks, colour, batchq_jobs):
    print("database:", tasks.DATABASE)
    assert len(batchq_jobs.run_pending()) == 1
"""
APP_FIXTURE = """
@pytest.fixture
def batchq_app(database, batchq_app):
    return batchq_app
"""


@pytest.mark.process
@pytest.mark.parametrize(
    ("addition", "database", "warns"),
    [
        pytest.param("", "real", True, id="imported by the marker"),
        pytest.param(APP_FIXTURE, "test", False, id="imported as advised"),
        pytest.param("import tasks as _", "real", False, id="already imported", marks=pytest.mark.slow),
    ],
)
def test_marker_keeps_session_fixtures_in_memory_and_warns_of_an_early_import(tmp_path, addition, database, warns):
    tasks = f"{TASKS}\nimport os\nDATABASE = os.environ['DATABASE']"
    files = {"tasks.py": tasks, "test_tasks.py": SESSION_FIXTURES + addition}
    program = Program(tmp_path, files, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1", BATCHQ_APP="tasks:app", DATABASE="real")
    output = program.run("-m", "pytest", "-s", "-W", "error", "-p", "batchq.pytest_plugin").stdout
    assert f"database: {database}" in output
    assert ("1 passed, 1 warning in" if warns else "1 passed in") in output
    assert ("the fixture 'database' changed DATABASE" in output) == warns
    assert not (tmp_path / "spool").exists()


UNMARKED = """
import subprocess, sys
from tasks import app, divide

def test_pool_of_the_test_runs_its_jobs():
    assert app.settings.url is None
    divide.enqueue(1)
    subprocess.run([sys.executable, "-m", "batchq", "start", "-n", "1", "--burst"], check=True)
    assert app.store.stats("default").totals["completed"] >= 1
    divide.enqueue(2)
"""


@pytest.mark.process
def test_temporary_spool_replaces_the_store_of_the_project(tmp_path):
    project = '[tool.batchq]\napp = "tasks"\nurl = "spool:real"\n'
    files = {"tasks.py": TASKS.partition("app.schedule")[0], "test_tasks.py": UNMARKED, "pyproject.toml": project}
    program = Program(tmp_path, files | {"conftest.py": "import tasks\ntasks.app.settings"}, BATCHQ_URL="")
    program.run("-m", "pytest", "--disable-plugin-autoload", "-p", "batchq.pytest_plugin")
    assert not (tmp_path / "real").exists()


@pytest.mark.parametrize(
    ("root", "scratch", "given", "is_replaced"),
    [
        ("shop", "", {}, True),
        ("shop/tests", "", {}, True),
        ("", "", {}, True),
        ("shop", "", {"BATCHQ_SPOOL": "/fallback"}, True),
        ("shop", "", {"BATCHQ_URL": "redis://ci"}, False),
        ("other", "", {}, False),
        ("", "shop", {}, False),
    ],
)
def test_only_a_store_that_the_tested_project_selects_is_replaced(tmp_path, root, scratch, given, is_replaced):
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/pyproject.toml").write_text('[tool.batchq]\nurl = "redis://real"\n')
    tests = f"/temporary\n{tmp_path.resolve() / root}\n{scratch and tmp_path.resolve() / scratch}"
    settings = config.load(environ=given | {"BATCHQ__TESTS": tests}, cwd=tmp_path / "shop")
    assert (settings.store_url == "spool:/temporary") == is_replaced
