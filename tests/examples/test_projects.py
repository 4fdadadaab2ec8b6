"""The frameworks' examples run as they are, on SQLite and a spool."""

import re

import pytest

from tests.examples.projects import EXAMPLES, SHOPS, Project
from tests.support import ROOT
from tests.support.servers import flavours

CHECK_MIGRATIONS = {
    "django_project": "python manage.py makemigrations --check",
    "flask_project": "flask db check",
    "fastapi_project": "alembic check",
}


def test_readme_lists_every_example():
    links = re.findall(r"\]\(([^)]+)\)", (EXAMPLES / "README.md").read_text())
    assert [link for link in links if not (EXAMPLES / link).exists()] == []
    programs = [path for pattern in ("*.py", "*/*.py", "produce.*") for path in EXAMPLES.glob(pattern)]
    assert {link.split("/")[0] for link in links} == {path.relative_to(EXAMPLES).parts[0] for path in programs}


@pytest.mark.slow
@pytest.mark.process
@pytest.mark.parametrize("name", SHOPS)
def test_documented_commands_send_a_receipt(name, tmp_path):
    project = Project(name, tmp_path)
    project.migrate()
    project.run(CHECK_MIGRATIONS[name])
    with project.serving() as post_order:
        assert post_order("ada@example.org").status_code == 201
        assert post_order("ada").is_client_error
    assert (project.folder / "var/spool").exists()
    output = project.run(project.documented("terminal 1") + " --burst")
    assert re.findall("^To: (.*)", output, re.MULTILINE) == ["ada@example.org"]


@pytest.mark.slow_variants("flask|fastapi")
@pytest.mark.process
@pytest.mark.parametrize("name", SHOPS)
def test_variable_moves_the_spool_to_a_containers_volume(name, tmp_path):
    volume = tmp_path / "volume"
    project = Project(name, tmp_path, BATCHQ_SPOOL=str(volume))
    project.run(f"{project.batchq} pause mail")
    assert (volume / "queue.db").exists()
    assert not (project.folder / "var/spool").exists()


ORDER = """
from django.core.management import call_command
from django.test import Client
call_command("migrate")
client = Client(HTTP_HOST="127.0.0.1")
assert client.post("/orders", {"email": "ada@example.org"}).status_code == 201
assert client.post("/orders", {"email": "ada"}).status_code == 400
"""


@pytest.mark.process
def test_django_project_runs_without_preloading(tmp_path):
    project = Project("django_project", tmp_path)
    project.append("order.py", ORDER)
    project.run("python manage.py shell -c 'import order'")
    project.append("shop/models.py", "import os\nimported_by = os.getpid()\n")
    project.append("shop/tasks.py", "from .models import imported_by, os\nassert imported_by == os.getpid()\n")
    output = project.run("python manage.py batchq start -n 1 --burst --no-preload")
    assert output.count("To: ada@example.org") == 1


DIGEST = """
from django.core.management import call_command
from django.test import Client
from batchq.django import app
from tests.support.waiting import until
call_command("migrate")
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
def test_django_form_creates_a_schedule_that_a_running_pool_follows(kind, tmp_path, servers, prefix):
    project = Project("django_project", tmp_path)
    url = f"spool:{tmp_path / 'jobs'}" if kind == "spool" else servers.get(kind).url
    project.append("settings.py", f"BATCHQ.update(URL={url!r}, PREFIX={prefix!r}, MIN_SCHEDULE_INTERVAL='1s')\n")
    project.append("digest.py", f"import sys; sys.path.append({str(ROOT)!r})\n{DIGEST}")
    with project.running("python manage.py batchq start -n 1", "pool.log") as log:
        project.run("python manage.py shell -c 'import digest'")
    assert "Orders so far: 0" in log.read_text()
