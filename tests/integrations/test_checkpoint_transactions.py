"""A checkpoint is never saved ahead of a SQLAlchemy transaction. Django's tests are in django_site/checks.py."""

import asyncio

import pytest

from batchq import App, ConfigError, current_job, fixed
from tests.support.dependencies import require

require("sqlalchemy", "aiosqlite")

from sqlalchemy import Column, Integer, create_engine, event, insert, orm, select, text  # noqa: E402
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine  # noqa: E402


class Item(orm.declarative_base()):
    __tablename__ = "items"
    number = Column(Integer, primary_key=True)


@pytest.fixture
def engine(tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path}/shop.db")
    Item.metadata.create_all(engine)
    yield engine
    engine.dispose()


def rows(engine):
    with engine.connect() as connection:
        return list(connection.scalars(select(Item.number)))


def cursor_after(handler):
    """Run a handler, fail its attempt, and return the stored cursor."""
    app = App("memory:")

    @app.job(max_attempts=1)
    def work():
        handler(current_job())
        raise OSError("the end")

    with app.testing(inline=True):
        job = work.enqueue().get()
    assert job.errors[0]["error"] == "the end"
    return job.cursor


@pytest.mark.parametrize("end", ["commit", "rollback", "close"])
@pytest.mark.parametrize("kind", ["unflushed", "flushed", "core", "text"])
def test_cursor_is_saved_only_if_its_transaction_commits(engine, kind, end):
    def handler(job):
        job.checkpoint("before")
        with orm.Session(engine) if "flushed" in kind else engine.connect() as database:
            if "flushed" in kind:
                database.add(Item(number=1))
                database.flush() if kind == "flushed" else None
            else:
                database.execute(insert(Item) if kind == "core" else text("/* note */ INSERT into items values (1)"))
            job.checkpoint("inside")
            assert job.cursor == "inside"
            getattr(database, end)()

    assert cursor_after(handler) == ("inside" if end == "commit" else "before")


def test_a_failed_commit_saves_nothing(engine):
    event.listen(engine, "connect", lambda connection, _: connection.execute("pragma foreign_keys = on"))
    engine.dispose()

    def handler(job):
        with engine.connect() as connection:
            connection.execute(text("create table t (id references items deferrable initially deferred)"))
            connection.execute(text("insert into t values (1)"))
            job.checkpoint(1)
            with pytest.raises(Exception, match="FOREIGN KEY"):
                connection.commit()

    assert cursor_after(handler) is None


def test_a_rolled_back_savepoint_drops_its_cursor(engine):
    def handler(job):
        with orm.Session(engine) as session, session.begin():
            savepoint = session.begin_nested()
            session.add(Item(number=1))
            job.checkpoint(1)
            savepoint.rollback()

    assert cursor_after(handler) is None


def test_reads_and_autocommit_do_not_hold_a_cursor_back(engine):
    def handler(job):
        with orm.Session(engine) as reader, engine.connect() as writer:
            writer.execution_options(isolation_level="AUTOCOMMIT").execute(insert(Item))
            reader.scalars(select(Item)).all()
            job.checkpoint(1)

    assert cursor_after(handler) == 1


def test_a_job_that_is_stopped_at_every_checkpoint_writes_every_row(engine):
    app = App("memory:")

    @app.job(backoff=fixed(0))
    async def backfill():
        job, database = current_job(), create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"))
        try:
            for number in range(await job.acursor() or 0, 3):
                async with AsyncSession(database) as session, session.begin():
                    session.add(Item(number=number))
                    await job.acheckpoint(number + 1)
        finally:
            await asyncio.shield(database.dispose())

    with app.testing(raises=True) as jobs:
        jobs.yield_at_checkpoints = True
        backfill.enqueue()
        assert len(jobs.run_pending()) == 3
    assert rows(engine) == [0, 1, 2]


@pytest.mark.parametrize("end", ["commit", "rollback"])
def test_a_step_is_saved_only_if_its_transaction_commits(engine, end):
    app, saved = App("memory:"), []

    @app.job(max_attempts=1)
    def work():
        job = current_job()
        with orm.Session(engine) as session:
            job.step("insert", session.add, Item(number=1))
            saved.append(len(app.steps(job.id).steps))
            with pytest.raises(ConfigError, match="Commit first"):
                job.sleep("pause", 1)
            getattr(session, end)()
        raise OSError("the end")

    with app.testing(inline=True):
        job = work.enqueue().get()
        saved.append(len(app.steps(job.id).steps))
    assert (job.errors[0]["error"], saved) == ("the end", [0, len(rows(engine))])
    assert bool(rows(engine)) == (end == "commit")


def test_a_step_that_commits_just_before_the_last_attempt_fails_is_progress(engine, caplog):
    app = App("memory:")

    @app.job(max_attempts=2, backoff=fixed(1))
    def work():
        job = current_job()
        if job.token == 2:
            with orm.Session(engine) as session:
                job.step("insert", session.add, Item(number=1))
                session.commit()
        if job.token <= 2:
            raise OSError

    with app.testing(inline=False, raises=False) as harness:
        ref = work.enqueue()
        harness.run_for(1.5)
        assert (ref.status(), rows(engine)) == ("delayed", [1])
    assert [record.getMessage() for record in caplog.records] == []
