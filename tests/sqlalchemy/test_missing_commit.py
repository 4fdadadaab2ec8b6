"""A test shows the jobs of `enqueue_on_commit` that no commit has followed."""

import asyncio
import warnings
from pathlib import Path

import pytest

from batchq import App, webhooks
from tests.support.dependencies import require

require("sqlalchemy")

from sqlalchemy import create_engine, text  # noqa: E402
from sqlalchemy.ext.asyncio import AsyncSession  # noqa: E402
from sqlalchemy.orm import Session  # noqa: E402

from batchq.sqlalchemy import enqueue_on_commit  # noqa: E402

WRITE, READ = text("CREATE TABLE orders (id)"), text("SELECT 1")


@pytest.fixture
def run():
    """Call a view in the harness. Return its number of jobs and its warnings, recorded in the way that pytest uses."""
    engine, app = create_engine("sqlite://"), App("memory:")
    handler = app.job(name="send_mail")(lambda: None)

    def run(view, action="error"):
        with warnings.catch_warnings(record=True, action=action, category=RuntimeWarning) as shown, app.testing():
            open_session = view(engine, handler)
            jobs = len(list(app.jobs()))
        if open_session is not None:
            open_session.close()
        return jobs, [one for one in shown if one.category is RuntimeWarning]

    yield run
    engine.dispose()


def after_helper(engine, handler):
    with Session(engine) as session:
        session.execute(WRITE)
        session.commit()
        session.execute(READ)
        enqueue_on_commit(session, handler)


def other_session(engine, handler):
    with Session(engine) as session, Session(engine) as other:
        enqueue_on_commit(session, handler)
        other.commit()


def after_block(engine, handler):
    with Session(engine) as session, session.begin():
        session.execute(WRITE)
    enqueue_on_commit(session, handler)


def still_open(engine, handler):
    session = Session(engine)
    enqueue_on_commit(session, handler)
    return session


def only_reads(engine, handler):
    with Session(engine) as session:
        session.execute(READ)
        for _ in range(3):
            enqueue_on_commit(session, handler)


def autocommit(engine, handler):
    with Session(engine.execution_options(isolation_level="AUTOCOMMIT")) as session:
        session.execute(WRITE)
        enqueue_on_commit(session, handler)


def savepoint(engine, handler):
    with Session(engine) as session, session.begin_nested():
        enqueue_on_commit(session, handler)


def async_view(engine, handler):
    async def view():
        async with AsyncSession() as session:
            enqueue_on_commit(session, handler)

    asyncio.run(view())


@pytest.mark.parametrize(
    "view", [after_helper, other_session, after_block, still_open, only_reads, autocommit, savepoint, async_view]
)
def test_warning_names_the_handler_and_the_call_without_failing_a_strict_suite(run, view):
    jobs, [warning] = run(view)
    assert jobs == 0
    assert str(warning.message).startswith("No commit followed enqueue_on_commit, so a job of send_mail ")
    line = Path(warning.filename).read_text().splitlines()[warning.lineno - 1]
    assert line.strip() == "enqueue_on_commit(session, handler)"


def test_warning_names_each_line_that_published_a_webhook():
    app, urls = App("memory:"), {1: "http://127.0.0.1/a", 2: "http://127.0.0.1/b"}
    deliver = webhooks.register(app, endpoints=lambda customer, endpoint_id: None)

    async def view(session):
        deliver.publish("acme", urls, {}, event_id="paid", session=session)
        await deliver.apublish("acme", urls, {}, event_id="sent", session=session)

    with (
        pytest.warns(RuntimeWarning, match="No commit followed publish,") as shown,
        app.testing(),
        Session() as session,
    ):
        asyncio.run(view(session))
    assert not [one for one in shown if "enqueue_on_commit" in str(one.message)]
    first = view.__code__.co_firstlineno
    assert [(one.filename, one.lineno) for one in shown] == [(__file__, first + 1), (__file__, first + 2)]


@pytest.mark.parametrize(("action", "count"), [("default", 1), ("ignore", 0)])
def test_every_test_warns_unless_a_filter_ignores_it(run, action, count):
    assert [len(run(only_reads, action)[1]) for _ in range(2)] == [count, count]


@pytest.mark.parametrize(("end", "jobs"), [("commit", 3), ("rollback", 0)])
def test_commit_or_rollback_gives_no_warning(run, end, jobs):
    def view(engine, handler):
        with Session(engine) as session:
            transaction = session.begin()
            enqueue_on_commit(session, handler)
            for end_of_savepoint in ("commit", "rollback"):
                nested = session.begin_nested()
                enqueue_on_commit(session, handler)
                getattr(nested, end_of_savepoint)()
            session.begin_nested()
            enqueue_on_commit(session, handler)
            getattr(transaction, end)()

    assert run(view) == (jobs, [])
