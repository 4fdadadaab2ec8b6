"""A forked child has no part in its parent's transaction, whose end it would never see."""

import pytest

from tests.support.dependencies import require
from tests.support.program import Program

pytestmark = pytest.mark.process

DJANGO = """
from django.conf import settings
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
from django.db import connections, transaction

@contextmanager
def changing():
    with transaction.atomic():
        connections["default"].cursor().execute("CREATE TABLE orders (id int)")
        yield

def in_child():
    del connections["default"]  # As a worker does.
    gc.collect()
"""

SQLALCHEMY = """
from sqlalchemy import create_engine, orm, text
session = orm.Session(create_engine("sqlite://"))

@contextmanager
def changing():
    session.execute(text("CREATE TABLE IF NOT EXISTS orders (id int)"))
    session.execute(text("INSERT INTO orders VALUES (1)"))
    yield
    session.commit()

def in_child():
    with changing():
        assert app.enqueue("inherited_session").status() is None
"""

SCRIPT = """
import gc, multiprocessing
from contextlib import contextmanager
from batchq import App
app = App()
%s
def child():
    app.enqueue("child")
    in_child()

def parent():
    app.enqueue("parent")
    process = multiprocessing.get_context("fork").Process(target=child)
    process.start()
    process.join()

with changing():
    parent()
print(*sorted(job.job for job in app.jobs()))
"""


@pytest.mark.parametrize(
    ("library", "setup", "expected"),
    [("django", DJANGO, "child parent"), ("sqlalchemy", SQLALCHEMY, "child inherited_session parent")],
    ids=["django", "sqlalchemy"],
)
def test_child_sends_its_own_jobs_and_leaves_its_parents(tmp_path, library, setup, expected):
    require(library)
    result = Program(tmp_path, {"script.py": SCRIPT % setup}).run("script.py")
    assert result.stdout.strip() == expected
    assert "discarded" not in result.stderr
