"""A Celery app whose `batchq_app` names an App, and the size of a pool with threads."""

import json

import pytest

from tests.support.dependencies import require
from tests.support.program import Program

require("celery")

pytestmark = pytest.mark.process

TASKS = """
import batchq
from celery import Celery
from notes import note

jobs = batchq.App({arguments})
app = Celery("shop", broker_transport="batchq.celery:Transport")
app.conf.broker_transport_options = {{"batchq_app": jobs, **{options}}}

@app.task(name="mail")
def mail(text):
    note(len(text), jobs.settings.shutdown_timeout_ms)

@jobs.job
def native(text): ...

if __name__ == "__main__":
    for send in (native.enqueue, mail.delay, native.enqueue):
        try:
            send("x" * 2_000_000)
            note("sent")
        except batchq.ConfigError as error:
            assert "max_payload" in str(error)
            note("too large")
"""
DAY_MS = 86_400_000


def project(folder, arguments="", options=None, **env):
    return Program(folder, {"tasks.py": TASKS.format(arguments=arguments, options=options or {})}, **env)


def check(program):
    return json.loads(program.run("-m", "batchq", "check", "--json", "tasks:app").stdout)


@pytest.mark.parametrize("flags", [(), pytest.param(("--no-preload",), marks=pytest.mark.slow)])
def test_tasks_and_their_pool_have_celerys_limits(tmp_path, flags):
    """The App's own jobs keep their limit, whether or not the process has sent a task."""
    program = project(tmp_path)
    program.run("tasks.py")
    program.burst(*flags, app="tasks:app")
    assert program.notes() == [["too large"], ["sent"], ["too large"], [2_000_000, DAY_MS]]


@pytest.mark.parametrize(
    ("arguments", "env"),
    [
        ('max_payload="1MiB", shutdown_timeout="25s"', {}),
        pytest.param("", {"BATCHQ_MAX_PAYLOAD": "1MiB", "BATCHQ_SHUTDOWN_TIMEOUT": "25s"}, marks=pytest.mark.slow),
    ],
)
def test_settings_win_even_if_they_equal_batchqs_own_defaults(tmp_path, arguments, env):
    program = project(tmp_path, arguments, **env)
    program.run("tasks.py")
    report = check(program)
    assert program.notes() == [["too large"]] * 3
    assert report["settings"]["shutdown_timeout"]["value"] == "25s"


@pytest.mark.parametrize(
    ("arguments", "warns"), [("", True), pytest.param('prefix="bq"', False, marks=pytest.mark.slow)]
)
def test_ignored_global_keyprefix_is_named_with_the_prefix_that_it_gave(tmp_path, arguments, warns):
    report = check(project(tmp_path, arguments, {"global_keyprefix": "{shop}:"}))
    assert report["settings"]["prefix"]["value"] == "bq"
    assert any('prefix="shop:bq"' in one for one in report["warnings"]) == warns


DJANGO = {
    "settings.py": """
SECRET_KEY = "test"
INSTALLED_APPS = ["batchq.django"]
BATCHQ = {"IMPORTS": ["rows"]}
CELERY_BROKER_TRANSPORT = "batchq.celery:Transport"
CELERY_BROKER_TRANSPORT_OPTIONS = {"batchq_app": "batchq.django:app"}
""",
    "tasks.py": """
from celery import Celery

app = Celery("shop")
app.config_from_object("django.conf:settings", namespace="CELERY")
""",
    "rows.py": """
from batchq.django import app

@app.job
def save_row(name): ...
""",
}


def test_pool_with_djangos_app_has_its_handlers_and_defaults(tmp_path):
    require("django")
    report = check(Program(tmp_path, DJANGO, DJANGO_SETTINGS_MODULE="settings"))
    assert "save_row" in [handler["name"] for handler in report["handlers"]]
    assert report["settings"]["shutdown_timeout"]["value"] == "1d"


UNNAMED = """
from celery import Celery

app = Celery("shop", broker_transport="batchq.celery:Transport", worker_concurrency=2)
"""


@pytest.mark.parametrize(("flags", "warns"), [((), True), pytest.param(("-n", "2"), False, marks=pytest.mark.slow)])
def test_pool_with_threads_warns_of_its_total_unless_its_workers_are_chosen(tmp_path, flags, warns):
    program = Program(tmp_path, {"tasks.py": UNNAMED})
    log = program.run("-m", "batchq", "start", "--burst", "--threads", "-c", "3", *flags, "tasks:app").stderr
    assert "processes=2" in log
    assert ("up to 6 tasks at once" in log and "-n 1" in log) == warns
