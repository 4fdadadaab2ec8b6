"""A checkpoint is never saved ahead of a SQLAlchemy transaction. Django's tests are in django_site/checks.py."""

import asyncio
import gc
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from batchq import App, ConfigError, current_job, fixed
from batchq.integrations.sqlalchemy_transactions import Changes
from tests.support.dependencies import require
from tests.support.program import Program

require("sqlalchemy", "aiosqlite")

from sqlalchemy import JSON, Column, ForeignKey, Integer, create_engine, event, insert, orm, select, text  # noqa: E402
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine  # noqa: E402

Base = orm.declarative_base()


class Item(Base):
    __tablename__ = "items"
    number = Column(Integer, primary_key=True)


class Card(Base):
    __tablename__ = "cards"
    number = Column(Integer, primary_key=True)
    account = Column(ForeignKey("accounts.number"))


class Account(Base):
    __tablename__ = "accounts"
    number = Column(Integer, primary_key=True)
    balance = Column(Integer, default=0)
    notes = Column(JSON)
    cards = orm.relationship(Card, lazy="selectin")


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


@pytest.mark.parametrize("uses_session", [False, True])
def test_a_rolled_back_savepoint_keeps_the_cursor_before_it(engine, uses_session):
    def handler(job):
        with orm.Session(engine) if uses_session else engine.connect() as database, database.begin():
            database.execute(insert(Item))
            job.checkpoint("before")
            savepoint = database.begin_nested()
            database.execute(insert(Item))
            job.checkpoint("inside")
            savepoint.rollback()

    assert cursor_after(handler) == "before"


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
    assert [record.batchq["event"] for record in caplog.records] == ["attempt_failed"] * 2


@pytest.mark.parametrize("is_shared", [False, True])
def test_rollback_in_a_parallel_step_drops_only_steps_that_share_its_session(engine, is_shared):
    app = App("memory:")

    @app.job(max_attempts=1)
    async def work():
        job, session = current_job(), orm.Session(engine)
        has_begun, may_fail = asyncio.Event(), asyncio.Event()

        async def fail():
            with session:
                session.add(Item(number=1))
                has_begun.set()
                await may_fail.wait()
                raise OSError("the end")

        async def credit():
            await has_begun.wait()
            if is_shared:
                session.add(Item(number=2))
            else:
                with engine.begin() as connection:
                    connection.execute(insert(Item))

        async def credit_first():
            await job.astep("credit", credit)
            may_fail.set()

        await asyncio.gather(job.astep("fail", fail), credit_first())

    with app.testing(inline=True):
        job = work.enqueue().get()
        assert job.errors[0]["error"] == "the end"
        assert len(app.steps(job.id).steps) == len(rows(engine)) == (0 if is_shared else 1)


@pytest.mark.parametrize(
    ("change", "commits_first", "slow_has_task"),
    [
        ("edit", True, True),
        ("edit", True, False),
        ("delete", False, True),
        ("delete", True, True),
        ("delete and flush", True, True),
        ("edit and flush", True, True),
        ("edit and flush", False, True),
    ],
)
def test_parallel_steps_that_change_objects_of_one_session_are_repeated_after_its_rollback(
    engine, change, commits_first, slow_has_task
):
    app, failures = App("memory:"), [OSError()]
    with engine.begin() as connection:
        connection.execute(insert(Item), [{"number": 1}, {"number": 2}])

    @app.job(durable=True)
    async def work():
        job = current_job()
        has_begun, has_changed, may_return, has_returned = (asyncio.Event() for _ in range(4))

        async def slow():
            first.number = 10
            has_begun.set()
            if failures:
                await has_changed.wait()
            if change.endswith("flush"):
                session.flush()
            may_return.set()
            await has_returned.wait()

        async def fast():
            await has_begun.wait()
            if change.startswith("delete"):
                session.delete(second)
            else:
                second.number = 20
            has_changed.set()
            await may_return.wait()

        async def fast_branch():
            await job.astep("fast", fast)
            has_returned.set()

        with orm.Session(engine, expire_on_commit=False) as session:
            first, second = session.scalars(select(Item).order_by(Item.number))
            if commits_first:
                session.commit()
            if slow_has_task:
                await asyncio.gather(job.astep("slow", slow), fast_branch())
            else:
                branch = asyncio.create_task(fast_branch())
                await job.astep("slow", slow)
                await branch
            if failures:
                raise failures.pop()
            session.commit()

    with app.testing() as harness:
        work.enqueue()
        harness.run_for(60)
    assert rows(engine) == ([10] if change.startswith("delete") else [10, 20])


@pytest.mark.parametrize(("loads_in_step", "end"), [(False, "commit"), (False, "rollback"), (True, "rollback")])
def test_task_can_sleep_beside_a_step_whose_session_has_earlier_objects(engine, loads_in_step, end):
    app, calls = App("memory:"), []
    with engine.begin() as connection:
        connection.execute(insert(Item))

    @app.job(durable=True, max_attempts=1, result=True)
    async def work():
        job, session = current_job(), orm.Session(engine, expire_on_commit=False)
        has_begun, may_end = asyncio.Event(), asyncio.Event()

        def load():
            with session.begin():
                return session.scalars(select(Item)).one()

        async def edit(item):
            item = item or load()
            item.number = 10
            has_begun.set()
            await may_end.wait()
            getattr(session, end)()

        async def send():
            if not calls:
                await has_begun.wait()
            calls.append("sent")

        async def send_and_sleep():
            await job.astep("send", send)
            may_end.set()
            await job.asleep("pause", 10)

        await asyncio.gather(job.astep("edit", edit, None if loads_in_step else load()), send_and_sleep())

    with app.testing() as harness:
        ref = work.enqueue()
        harness.run_for(60)
        assert ref.status() == "completed"
    assert calls == ["sent"]


@pytest.mark.parametrize("writes", [False, True])
def test_sessions_that_the_handler_loads_for_each_step_do_not_repeat_committed_steps(engine, writes):
    app = App("memory:")
    with engine.begin() as connection:
        connection.execute(insert(Account), [{"number": 1}, {"number": 2}])

    @app.job(durable=True)
    async def work():
        job = current_job()
        has_begun, may_end = asyncio.Event(), asyncio.Event()

        async def credit_slowly(session, account):
            account.balance += 10
            if writes:
                # SQLite has one writer, so this writes where it does not block the other step.
                session.connection().execute(text("CREATE TEMPORARY TABLE IF NOT EXISTS notes (note TEXT)"))
            has_begun.set()
            await may_end.wait()
            if job.token == 1:
                raise OSError
            session.commit()

        async def credit(session, account):
            await has_begun.wait()
            account.balance += 10
            session.commit()

        async def credit_first(session, account):
            await job.astep("second", credit, session, account)
            may_end.set()

        with orm.Session(engine, expire_on_commit=False) as one, orm.Session(engine, expire_on_commit=False) as two:
            first, second = one.get(Account, 1), two.get(Account, 2)
            one.commit()
            two.commit()
            await asyncio.gather(job.astep("first", credit_slowly, one, first), credit_first(two, second))

    with app.testing() as harness:
        work.enqueue()
        harness.run_for(60)
    with engine.connect() as connection:
        assert list(connection.scalars(select(Account.balance))) == [10, 10]


def test_step_that_flushes_the_edits_of_its_own_task_repeats_no_other_step(engine):
    app, calls = App("memory:"), []
    with engine.begin() as connection:
        connection.execute(insert(Account))

    @app.job(durable=True)
    async def work():
        job = current_job()
        has_flushed, may_end = asyncio.Event(), asyncio.Event()

        def edit(session):
            session.get(Account, 1).balance += 10

        async def save(session):
            session.flush()
            has_flushed.set()
            await may_end.wait()
            if job.token == 1:
                raise OSError
            session.commit()

        async def edit_branch():
            with orm.Session(engine) as session:
                await job.astep("edit", edit, session)
                await job.astep("save", save, session)

        async def send():
            await has_flushed.wait()
            calls.append("sent")

        async def send_branch():
            await job.astep("send", send)
            may_end.set()

        await asyncio.gather(edit_branch(), send_branch())

    with app.testing() as harness:
        work.enqueue()
        harness.run_for(60)
    with engine.connect() as connection:
        assert (connection.scalar(select(Account.balance)), calls) == (10, ["sent"])


@pytest.mark.parametrize("edits_first", [False, True])
@pytest.mark.parametrize("change", ["set", "append", "remove", "flag", "add"])
def test_change_to_an_object_of_another_task_is_repeated_after_its_rollback(engine, change, edits_first):
    app, calls = App("memory:"), []
    with orm.Session(engine) as session, session.begin():
        session.add_all([Account(number=1), Account(number=2, notes={}, cards=[Card()])])

    @app.job(durable=True, result=True)
    async def work():
        job = current_job()
        has_begun, has_changed, has_flushed, has_returned = (asyncio.Event() for _ in range(4))

        async def flush(session, account):
            if edits_first:
                await has_changed.wait()
            account.balance = 10
            has_begun.set()
            await has_changed.wait()
            session.flush()
            has_flushed.set()
            await has_returned.wait()
            if job.token == 1:
                raise OSError
            session.commit()

        async def edit(session, account):
            if not edits_first:
                await has_begun.wait()
            calls.append(change)
            if change == "set":
                account.balance = 20
            elif change == "append":
                account.cards.append(Card())
            elif change == "remove":
                account.cards.pop()
            elif change == "flag":
                orm.attributes.flag_modified(account, "notes")
            else:
                session.add(Card())
            has_changed.set()
            await has_flushed.wait()

        async def edit_branch(session, account):
            await job.astep("edit", edit, session, account)
            has_changed.set()
            has_returned.set()

        async def load_branch():
            with orm.Session(engine, expire_on_commit=False) as session:
                with session.begin():
                    first, second = session.scalars(select(Account).order_by(Account.number))
                branch = asyncio.create_task(edit_branch(session, second))
                await job.astep("flush", flush, session, first)
                await branch

        await asyncio.create_task(load_branch())

    with app.testing() as harness:
        ref = work.enqueue()
        harness.run_for(60)
        assert ref.status() == "completed"
    assert calls == [change, change]


@pytest.mark.parametrize("flushes", [False, True])
def test_rollback_of_a_session_that_one_task_uses_alone_repeats_no_other_step(engine, flushes):
    app, calls = App("memory:"), []
    with engine.begin() as connection:
        connection.execute(insert(Item))

    @app.job(durable=True)
    async def work():
        job = current_job()
        has_begun, may_end = asyncio.Event(), asyncio.Event()

        async def edit(session, item):
            item.number = 10
            if flushes:
                session.flush()
            has_begun.set()
            await may_end.wait()
            if job.token == 1:
                raise OSError
            session.commit()

        async def edit_branch():
            with orm.Session(engine) as session:
                with session.begin():
                    item = session.scalars(select(Item)).one()
                await job.astep("edit", edit, session, item)

        async def send():
            await has_begun.wait()
            calls.append("sent")

        async def send_branch():
            await job.astep("send", send)
            may_end.set()

        await asyncio.gather(edit_branch(), send_branch())

    with app.testing() as harness:
        work.enqueue()
        harness.run_for(60)
    assert (rows(engine), calls) == ([10], ["sent"])


def test_commit_in_another_thread_saves_the_cursor(engine):
    def handler(job):
        with orm.Session(engine) as session, ThreadPoolExecutor(1) as thread:
            session.add(Item(number=1))
            job.checkpoint(1)
            thread.submit(session.commit).result()

    assert cursor_after(handler) == 1


@pytest.fixture
def kept(engine):
    """A session whose transaction an earlier job has begun."""
    with orm.Session(engine) as session:
        cursor_after(lambda job: session.scalars(select(Item)).all())
        yield session


@pytest.mark.parametrize("closes", [False, True])
@pytest.mark.parametrize("end", ["failure", "sleep", "child"])
def test_step_in_a_kept_session_is_repeated_only_after_a_rollback(engine, kept, end, closes):
    app = App("memory:")
    children = []
    child = app.job(name="child")(lambda: children.append(1))

    @app.job(durable=True, backoff=fixed(0))
    def work():
        job = current_job()
        try:
            job.step("insert", kept.add, Item())
            if job.token > 1:
                kept.commit()
            if end == "sleep":
                job.sleep("pause", 1)
            elif end == "child":
                job.invoke("child", child)
            elif job.token == 1:
                raise OSError
        finally:
            if closes:
                kept.close()

    with app.testing(inline=False, raises=False) as harness:
        work.enqueue()
        harness.run_for(5)
        assert not list(app.jobs(state="dead")) + list(app.jobs(state="delayed"))
    assert rows(engine) == [1]
    assert len(children) == (end == "child")


def test_job_that_continues_as_new_does_not_keep_the_steps_of_a_kept_session(engine, kept):
    app = App("memory:")

    @app.job(durable=True)
    def work(number):
        current_job().step("insert", kept.add, Item(number=number))
        if number < 3:
            current_job().continue_as_new(number + 1)
        kept.commit()

    with app.testing(inline=False, raises=True) as harness:
        work.enqueue(1)
        harness.run_for(5)
    assert rows(engine) == [1, 2, 3]


def test_objects_that_an_earlier_job_left_hold_no_cursor_back(kept):
    def handler(job):
        job.checkpoint(1)
        kept.rollback()

    cursor_after(lambda job: kept.add(Item()))
    assert cursor_after(handler) == 1


def test_failed_flush_drops_the_cursor_of_a_kept_session(kept):
    def handler(job):
        kept.add(Item(number="text"))
        job.checkpoint(1)
        with pytest.raises(Exception, match="datatype mismatch"):
            kept.flush()

    assert cursor_after(handler) is None


EDITS_CACHED_OBJECT = """
import threading
from sqlalchemy import Column, Integer, create_engine, orm
from batchq import App, current_job, fixed
from notes import note

class Item(orm.declarative_base()):
    __tablename__ = "items"
    number = Column(Integer, primary_key=True)

app, session, cached = App(), orm.Session(create_engine("sqlite:///shop.db")), []
app.on_worker_start(lambda: cached.extend(session.query(Item)))

@app.job(timeout=0.3, backoff=fixed(0))
def work():
    job = current_job()
    if job.token > 1:
        return note(job.cursor)
    cached[0].number = 2
    job.checkpoint(1)
    threading.Event().wait()

@app.job(durable=True)
def remind():
    cached[0].number = 2
    current_job().step("mail", note, "sent")
    current_job().sleep("pause", 0.1)
"""


def test_worker_that_exits_drops_the_cursor_of_a_start_hooks_session(engine, tmp_path, starts_processes):
    with engine.begin() as connection:
        connection.execute(insert(Item))
    program = Program(tmp_path, {"tasks.py": EDITS_CACHED_OBJECT})
    program.run("-c", "import tasks; tasks.work.enqueue()")
    program.burst()
    assert program.notes()[0] == [None]


def test_worker_that_exits_keeps_the_steps_before_a_sleep(engine, tmp_path, starts_processes):
    with engine.begin() as connection:
        connection.execute(insert(Item))
    program = Program(tmp_path, {"tasks.py": EDITS_CACHED_OBJECT})
    program.run("-c", "import tasks; tasks.remind.enqueue()")
    program.burst("--max-jobs", "1")
    assert program.notes() == [["sent"]]


@pytest.mark.gate
def test_cursors_of_ended_savepoints_do_not_pile_up(engine):
    def count_held():
        gc.collect()
        return sum(type(one) is Changes for one in gc.get_objects())

    def handler(job):
        before = count_held()
        with engine.begin() as connection:
            for number in range(60):
                with suppress(KeyError), connection.begin_nested():
                    connection.execute(insert(Item))
                    job.checkpoint(number)
                    if number % 3 == 2:
                        raise KeyError
            assert count_held() - before <= 3

    assert cursor_after(handler) == 58
