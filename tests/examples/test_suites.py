"""The examples' own tests pass in a fresh process, and touch neither the real store nor the real database."""

import re
import shlex

import pytest

from tests.examples.projects import SHOPS, Project
from tests.support.dependencies import require

pytestmark = pytest.mark.process

#: The plugins that each project's users install. Others in this environment would only slow the start.
PLUGINS = {
    "django_project": "-p django -p pytest_httpserver",
    "flask_project": "-p pytest_httpserver",
    "fastapi_project": "-p anyio",
    "uploads": "-p django",
}


@pytest.fixture(params=[*SHOPS, "uploads"])
def project(request, tmp_path):
    require("pytest_django", "pytest_httpserver", "standardwebhooks")
    return Project(request.param, tmp_path, PYTEST_DEBUG_TEMPROOT=str(tmp_path))


def real_data(project):
    """The spool and the SQLite database are created at their first use."""
    return [*project.folder.glob("var/spool"), *project.folder.rglob("*.db")]


def test_suite_passes_without_the_real_store(project):
    output = project.run(f"pytest -q --disable-plugin-autoload -p batchq.pytest_plugin {PLUGINS[project.name]}")
    assert re.match(r"\d+ passed", output.splitlines()[-1])
    assert "skipped" not in output
    assert real_data(project) == []


@pytest.mark.slow
def test_each_test_passes_alone(project):
    names = re.findall(r"^tests/\S+::\S+$", project.run("pytest -q --collect-only"), re.MULTILINE)
    assert len(names) >= 3
    for name in names:
        assert "1 passed" in project.run(f"pytest -q {shlex.quote(name)}")
    assert real_data(project) == []


TESTS_WITHOUT_A_HARNESS = """
from django.test import TransactionTestCase
from batchq.django import app

class First(TransactionTestCase):
    def test_enqueue(self):
        self.assertEqual(app.enqueue("announce").status(), "pending")

class Second(First):
    def test_own_harness_is_empty(self):
        with app.testing(schedules=False):
            self.assertEqual(list(app.jobs()), [])
            print("the tests ran")
"""


@pytest.mark.slow
@pytest.mark.parametrize("name", ["django_project", "uploads"])
def test_djangos_test_command_stays_away_from_the_real_store(name, tmp_path):
    project = Project(name, tmp_path)
    project.append("test_old.py", TESTS_WITHOUT_A_HARNESS)
    assert "the tests ran" in project.run("python manage.py test")
    assert real_data(project) == []
