"""The first job of a process runs inside a SQLAlchemy commit. Any earlier job would hide a fault."""

import pytest

from tests.support.dependencies import require
from tests.support.program import Program

SCRIPT = """
from contextlib import nullcontext
from batchq import App
{first}
app = App(eager={eager})
show = app.job(name="show")(lambda number: print("job", number))

with nullcontext() if {eager} else app.testing(inline=True):
    from sqlalchemy import create_engine, event, orm
    session = orm.sessionmaker(create_engine("sqlite://"))()
    {enqueue}
    session.commit()
"""
ON_COMMIT = "from batchq.sqlalchemy import enqueue_on_commit; enqueue_on_commit(session, show, 7)"
LISTENER = "event.listen(orm.Session, 'after_commit', lambda session: show.enqueue(7))"


@pytest.mark.process
@pytest.mark.parametrize(
    ("first", "eager", "enqueue"),
    [
        pytest.param("import sqlalchemy", False, LISTENER, id="own listener"),
        pytest.param("", False, ON_COMMIT, id="late import"),
        pytest.param("import batchq.sqlalchemy", False, ON_COMMIT, id="inline", marks=pytest.mark.slow),
        pytest.param("", True, ON_COMMIT, id="eager", marks=pytest.mark.slow),
    ],
)
def test_commit_runs_the_first_job(tmp_path, first, eager, enqueue):
    require("sqlalchemy")
    script = SCRIPT.format(first=first, eager=eager, enqueue=enqueue)
    assert Program(tmp_path, {"main.py": script}).run("main.py").stdout == "job 7\n"
