"""The Django integration: settings, the management command, the task backend and the example project."""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import django
import pytest

from tests.support.dependencies import require
from tests.support.program import Program
from tests.support.servers import flavours
from tests.support.waiting import DEADLINE_S, until

HERE = Path(__file__).parent
MANAGE = ("-m", "django")


@pytest.fixture
def site(tmp_path, prefix, starts_processes):
    if django.VERSION < (6,):
        require("django_tasks")
    shutil.copytree(HERE / "django_site", tmp_path / "django_site")
    url = f"spool:{tmp_path / 'jobs'}"
    return Program(tmp_path, {}, DJANGO_SETTINGS_MODULE="django_site.settings", SITE_URL=url, SITE_PREFIX=prefix)


def test_backend_checks_pass_under_djangos_test_runner(site):
    assert re.search(r"Ran \d\d tests", site.run(*MANAGE, "test", "django_site.checks").stderr)


ENQUEUE = """
import django
django.setup()
from django_site import elsewhere, tasks
tasks.parse.enqueue("{"), tasks.hang.enqueue(), tasks.crash.enqueue()
print(tasks.add.using(queue_name="reports").enqueue(1, 2).id, elsewhere.outside.enqueue().id)
"""
READ = """
import django, sys
django.setup()
from batchq.django.tasks_api import task_backends
print(*(task_backends["default"].get_result(one).return_value for one in sys.argv[1:]))
"""


@pytest.mark.slow_variants("spool")
@pytest.mark.parametrize("store", ["spool", "redis"])
def test_a_pool_runs_tasks_and_follows_djangos_settings(site, store, servers):
    if store == "redis":
        site.env |= {"SITE_URL": servers.get(flavours()[0]).url}
    ids = site.run("-c", ENQUEUE).stdout.split()
    (site.folder / "notes.ndjson").touch()
    start = (*MANAGE, "batchq", "start") if store == "spool" else ("-m", "batchq", "start", "batchq.django.worker")
    with subprocess.Popen([sys.executable, *start, "-n", "1"], cwd=site.folder, env=site.env) as pool:
        try:
            until(lambda: len({name for name, *_ in site.notes()}) == 5, "all tasks have finished")
            if store == "spool":
                site.run(*MANAGE, "batchq", "reload")
            site.run(*MANAGE, "batchq", "stop", "--wait", "0", "--settings", "django_site.settings")
            assert pool.wait(DEADLINE_S) == 0
        finally:
            pool.kill()
    assert {name: rest for name, *rest in site.notes()} == {
        "add": ["SUCCESSFUL", []],
        "outside": ["SUCCESSFUL", []],
        "parse": ["FAILED", ["json.decoder.JSONDecodeError"]],
        "hang": ["FAILED", ["batchq.errors.JobTimeout"]],
        "crash": ["FAILED", ["builtins.Exception"]],
    }
    assert site.run("-c", READ, *ids).stdout == "3 found\n"
    status = json.loads(site.run(*MANAGE, "batchq", "status", "--json").stdout)
    assert status["queues"]["default"]["counts"]["dead"] == 3


ORDER = """
from django.core.management import call_command
from django.test import Client
call_command("migrate", run_syncdb=True)
client = Client(HTTP_HOST="127.0.0.1")
assert client.post("/orders", {"email": "ada@example.org"}).status_code == 201
assert client.post("/orders", {"email": "ada"}).status_code == 400
"""


@pytest.mark.process
def test_example_project_runs_without_preloading(tmp_path):
    shutil.copytree(HERE.parents[1] / "examples" / "django_project", tmp_path, dirs_exist_ok=True)
    program = Program(tmp_path, {})
    program.run("manage.py", "shell", "-c", ORDER)
    with (tmp_path / "shop" / "models.py").open("a") as models:
        models.write("import os\nimported_by = os.getpid()\n")
    with (tmp_path / "shop" / "tasks.py").open("a") as tasks:
        tasks.write("from .models import imported_by, os\nassert imported_by == os.getpid()\n")
    done = program.run("manage.py", "batchq", "start", "-n", "1", "--burst", "--no-preload")
    assert done.stdout == "receipt to ada@example.org\n"


DIGEST = """
from django.core.management import call_command
from django.test import Client
from batchq.django import app
from tests.support.waiting import until
call_command("migrate", run_syncdb=True)
client = Client(HTTP_HOST="127.0.0.1")

def submit(**fields):
    data = {"email": "ada@example.org", "cron": "* * * * * *", "timezone": "Asia/Tokyo", **fields}
    return client.post("/digest", data).content.decode()

until(app.store.masters, "the pool")
assert "0 8 * * MON" in client.get("/digest").content.decode()
assert "minute is not valid" in submit(cron="61 * * * *")
assert "time zone is not known" in submit(timezone="Mars")
assert not list(app.schedules())
assert submit().count("JST") == 3
until(lambda: app.get_schedule("digest:ada@example.org").last_success_ms, "a digest")
assert "stopped" in submit(stop="")
assert not list(app.schedules())
"""


@pytest.mark.slow_variants("spool")
@pytest.mark.process
@pytest.mark.parametrize("kind", ["spool", *flavours()[:1]])
def test_example_form_creates_a_schedule_that_a_running_pool_follows(kind, tmp_path, servers, prefix):
    shutil.copytree(HERE.parents[1] / "examples" / "django_project", tmp_path, dirs_exist_ok=True)
    url = f"spool:{tmp_path / 'jobs'}" if kind == "spool" else servers.get(kind).url
    with (tmp_path / "settings.py").open("a") as settings:
        settings.write(f"BATCHQ.update(URL={url!r}, PREFIX={prefix!r}, MIN_SCHEDULE_INTERVAL='1s')\n")
    program = Program(tmp_path, {"digest.py": f"import sys; sys.path.append({str(HERE.parents[1])!r})\n{DIGEST}"})
    command = [sys.executable, "manage.py", "batchq", "start", "-n", "1"]
    with subprocess.Popen(command, cwd=tmp_path, env=program.env, stdout=subprocess.PIPE, text=True) as pool:
        try:
            program.run("manage.py", "shell", "-c", "import digest")
        finally:
            pool.terminate()
        assert "digest to ada@example.org with 0 orders" in pool.stdout.read()
