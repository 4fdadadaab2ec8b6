"""Runs the examples that need a project around them, which `test_docs.py` only compiles."""

import subprocess
import sys
from textwrap import indent

import pytest

from tests.docs.pages import DOCS, blocks
from tests.docs.reader import check_output
from tests.support.commands import environment
from tests.support.dependencies import require
from tests.support.waiting import DEADLINE_S

pytestmark = pytest.mark.process

DJANGO_SETTINGS = """
from pathlib import Path
BASE_DIR = Path(__file__).parent
SECRET_KEY = "test"
ROOT_URLCONF = "shop.views"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
"""

DJANGO_MANAGE = """
import os
from django.core.management import execute_from_command_line
os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
execute_from_command_line()
"""

DJANGO_MODELS = """
from django.db import models

class Order(models.Model):
    email = models.EmailField()
    receipt_sent = models.BooleanField(default=False)

    def send_receipt(self):
        self.receipt_sent = True
        self.save()
"""

DJANGO_VIEWS = """
from django.db import transaction
from django.forms import modelform_factory
from django.http import HttpResponse
from django.urls import path
from .models import Order
from .tasks import send_receipt

def create(request):
    form = modelform_factory(Order, fields=["email"])(request.POST)
{example}
    return HttpResponse()

urlpatterns = [path("orders", create)]
"""

DJANGO_TESTS = """
import django
from django.test import TestCase, TransactionTestCase
from .models import Order
if django.VERSION >= (6,):
    from django.tasks import task
else:
    from django_tasks import task

@task(queue_name="reports")
def report():
    return 42

class CommitTests(TransactionTestCase):
    def test_commit(self):
        self.assertEqual(self.client.post("/orders", {"email": "ada@example.org"}).status_code, 200)

class TaskTests(TestCase):
    def test_backend(self):
        with app.testing() as jobs:
            result = report.enqueue()
            jobs.run_pending()
            result.refresh()
        self.assertEqual(result.return_value, 42)
"""

SQLALCHEMY_MODELS = """
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

DATABASE_URL = "sqlite+aiosqlite:///shop.db"

class Base(DeclarativeBase): ...

class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    email: Mapped[str]
    receipt_sent: Mapped[bool] = mapped_column(default=False)

class NewOrder(BaseModel):
    email: str
"""

FASTAPI_REQUESTS = """
import asyncio, httpx

async def main():
    async with engine.begin() as connection:
        await connection.run_sync(Base.metadata.create_all)
    client = httpx.AsyncClient(transport=httpx.ASGITransport(web), base_url="http://shop")
    async with client, app.testing(raises=True) as jobs:
        print((await client.post("/signup?address=ada")).status_code)
        print((await client.post("/orders", json={"email": "ada"})).status_code)
        await jobs.arun_pending()
    async with Session() as session:
        print((await session.get_one(Order, 1)).receipt_sent)
    await engine.dispose()

asyncio.run(main())
"""

CELERY_RUN = """
from celery_tasks import app, nightly
app.conf.update(broker_url="memory://", result_backend="cache+memory://", task_always_eager=True)
nightly()
"""


def example(page, title):
    """Return the text of the page's blocks with this title."""
    return "".join(block.text for block in blocks(DOCS / page) if block.title == title)


def run_python(folder, files, *arguments):
    for name, text in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=folder,
        env=environment(),
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done


def test_django_examples_form_a_working_project(tmp_path):
    require("django", "django_tasks")
    files = {
        "settings.py": DJANGO_SETTINGS + example("django.md", "settings.py").replace("...", '"shop"'),
        "shop/__init__.py": "",
        "shop/models.py": DJANGO_MODELS,
        "shop/tasks.py": example("django.md", "tasks.py"),
        "shop/views.py": DJANGO_VIEWS.format(example=indent(example("outbox.md", "views.py"), "    ")),
        "shop/tests.py": DJANGO_TESTS + example("django.md", "tests.py"),
    }
    [handlers], [states, _] = blocks(DOCS / "django.md", "output"), blocks(DOCS / "outbox.md", "output")
    tests = run_python(tmp_path, files, "-m", "django", "test", "--settings=settings")
    assert "Ran 3 tests" in tests.stderr
    assert not (tmp_path / "var/spool").exists()
    check_output(states.text, tests.stdout)
    check = run_python(tmp_path, {"manage.py": DJANGO_MANAGE}, "manage.py", "batchq", "check")
    check_output(handlers.text, check.stdout)


def test_fastapi_examples_form_a_working_application(tmp_path):
    require("fastapi", "sqlalchemy", "aiosqlite")
    examples = [example("fastapi.md", title) for title in ("shop.py", "tasks.py", "orders.py")]
    files = {"shop.py": "".join([SQLALCHEMY_MODELS, *examples, FASTAPI_REQUESTS])}
    assert run_python(tmp_path, files, "shop.py").stdout.splitlines() == ["202", "201", "welcome, ada", "True"]


def test_celery_project_writes_the_same_report_as_its_conversion(tmp_path):
    require("celery")
    files = {"celery_tasks.py": example("migrating.md", "celery_tasks.py"), "north.txt": "40", "south.txt": "2"}
    run_python(tmp_path, files, "-c", CELERY_RUN)
    assert (tmp_path / "report.txt").read_text() == "Sales: 42\n"


LIFESPAN_JOB = """
from fastapi.testclient import TestClient

@app.job(result=True)
def double(number):
    return 2 * number

with TestClient(web):
    print(double.enqueue(21).result(timeout=60))
"""


@pytest.mark.slow
def test_pool_in_fastapis_lifespan_runs_jobs(tmp_path):
    require("fastapi")
    examples = [example("fastapi.md", title) for title in ("shop.py", "main.py")]
    files = {"shop.py": "".join(["from contextlib import asynccontextmanager\n", *examples, LIFESPAN_JOB])}
    assert run_python(tmp_path, files, "shop.py").stdout == "42\n"
