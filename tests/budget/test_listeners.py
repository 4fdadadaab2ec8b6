"""What an app costs a program that uses SQLAlchemy, and enqueues nothing."""

import pytest

from tests.support.dependencies import require
from tests.support.program import Program

pytestmark = pytest.mark.process

PROGRAM = """
import sqlalchemy, sqlalchemy.orm
import batchq

app = batchq.App()
engine = sqlalchemy.create_engine("sqlite://")
for owner in (engine, engine.dialect):
    print(sum(len(getattr(owner.dispatch, name)) for name in owner.dispatch._event_names))
"""


def test_app_adds_no_listener_to_connections_and_one_to_each_way_of_executing(tmp_path):
    """A single listener of a connection makes SQLAlchemy look up all their events for each statement."""
    require("sqlalchemy")
    assert Program(tmp_path, {"program.py": PROGRAM}).run("program.py").stdout.split() == ["0", "3"]
