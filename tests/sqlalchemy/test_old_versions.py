"""A pool runs an app that uses SQLAlchemy 1. Only version 2 is installed, so the app changes its number."""

import pytest

from tests.support.dependencies import require
from tests.support.program import Program

AS_VERSION_1 = """
import sqlalchemy as sa

sa.__version__ = "1.4.54"
"""
TASKS = """
import sqlalchemy as sa
from sqlalchemy.orm import Session
from batchq import App
from notes import note

app = App()
engine = sa.create_engine("sqlite:///shop.db")
session = Session(bind=engine)
session.execute(sa.text("CREATE TABLE IF NOT EXISTS orders (id)"))
session.commit()
session.execute(sa.text("SELECT 1"))

@app.job
def add():
    session.execute(sa.text("INSERT INTO orders VALUES (7)"))
    session.commit()
    note(session.execute(sa.text("SELECT id FROM orders")).scalar())
    try:
        import batchq.sqlalchemy
    except ImportError as error:
        note(str(error))
"""


@pytest.mark.process
def test_a_pool_starts_and_the_integration_names_the_version_that_it_needs(tmp_path):
    require("sqlalchemy")
    site = Program(tmp_path, {"tasks.py": AS_VERSION_1 + TASKS})
    site.run("-c", "import tasks; tasks.add.enqueue()")
    site.burst()
    [order], [error] = site.notes()
    assert (order, "requires SQLAlchemy 2.0" in error) == (7, True)


@pytest.mark.process
@pytest.mark.parametrize("options", [[], pytest.param(["--no-preload"], marks=pytest.mark.slow)])
def test_a_pool_refuses_a_version_whose_connections_it_cannot_close(tmp_path, options):
    require("sqlalchemy")
    site = Program(tmp_path, {"tasks.py": AS_VERSION_1.replace("1.4.54", "1.3.24") + TASKS})
    done = site.run("-m", "batchq", "start", "--burst", "tasks", *options, code=2)
    [message] = done.stderr.splitlines()
    assert "does not support SQLAlchemy 1.3.24" in message
