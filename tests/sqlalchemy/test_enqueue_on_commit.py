"""Enqueueing when a SQLAlchemy session commits."""

import asyncio
import threading
import warnings
from contextlib import nullcontext

import pytest

from batchq import App, QueueFull, StoreUnavailable
from batchq.client import uncommitted
from tests.support.dependencies import require


@pytest.fixture
def app():
    with App("memory:", max_pending="full:1") as app:
        yield app


@pytest.fixture
def later(app):
    require("sqlalchemy")
    from batchq.sqlalchemy import enqueue_on_commit

    handler = app.job(name="record")(lambda value: None)
    return lambda session, *args, **options: enqueue_on_commit(session, handler.options(**options), *args)


@pytest.fixture(params=["plain", "scoped"])
def session(request, later):
    from sqlalchemy import create_engine, orm

    engine = create_engine("sqlite://")
    factory = orm.sessionmaker(engine)
    session = factory() if request.param == "plain" else orm.scoped_session(factory)
    yield session
    session.close()
    engine.dispose()


def enqueued(app):
    return [job.args[0] for job in app.jobs(queue="default")]


def test_a_job_is_serialized_at_once_and_sent_by_the_commit(app, later, session):
    value = [1]
    ref = later(session, value)
    value.append(2)
    with pytest.raises(TypeError, match="missing"):
        later(session)
    assert (enqueued(app), ref.created, ref.get()) == ([], True, None)
    session.commit()
    session.commit()
    assert (enqueued(app), ref.created, ref.get().args) == ([[1]], True, [[1]])


@pytest.mark.parametrize("end", ["rollback", "close"])
def test_an_abandoned_transaction_discards_its_jobs(app, later, session, end):
    with session.begin_nested():
        later(session, "discarded")
    getattr(session, end)()
    later(session, "kept")
    session.commit()
    assert enqueued(app) == ["kept"]


def test_jobs_follow_their_savepoints(app, later, session):
    later(session, "outer")
    with session.begin_nested():
        later(session, "released")
    savepoint = session.begin_nested()
    with session.begin_nested():
        later(session, "rolled back")
    savepoint.rollback()
    session.begin_nested()
    later(session, "still open")
    assert enqueued(app) == []
    session.commit()
    assert enqueued(app) == ["outer", "released", "still open"]


def test_a_failed_commit_sends_nothing(app, later, session):
    from sqlalchemy import exc, text

    session.execute(text("pragma foreign_keys = on"))
    session.execute(text("create table t (id int primary key, parent references t deferrable initially deferred)"))
    session.execute(text("insert into t values (1, 2)"))
    later(session, "discarded")
    with pytest.raises(exc.IntegrityError):
        session.commit()
    session.rollback()
    session.commit()
    assert enqueued(app) == []


def test_full_queue_refuses_the_call_and_not_the_commit(app, later, session):
    app.enqueue("record", [0], queue="full")
    with session.begin(), pytest.raises(QueueFull):
        _ = later(session, "kept"), later(session, "refused", queue="full")
    assert (enqueued(app), len(list(app.jobs(queue="full")))) == (["kept"], 1)


def test_refused_job_raises_without_affecting_other_jobs_or_the_session(app, later, session, monkeypatch):
    enqueue = type(app.store).enqueue

    def refuse(store, queue, *args, **kwargs):
        if queue == "down":
            raise StoreUnavailable("down")
        return enqueue(store, queue, *args, **kwargs)

    monkeypatch.setattr(type(app.store), "enqueue", refuse)
    with pytest.raises(StoreUnavailable, match="has ended, but 1 of 2"), session.begin():
        _ = later(session, "refused", queue="down"), later(session, "kept")
    later(session, "next")
    session.commit()
    assert enqueued(app) == ["kept", "next"]


def test_note_on_the_error_of_an_inline_handler_is_true(app, session):
    from batchq.sqlalchemy import enqueue_on_commit

    divide = app.job(name="divide")(lambda number: 1 / number)
    with app.testing(inline=True, raises=True):
        with pytest.raises(ZeroDivisionError) as caught, session.begin():
            enqueue_on_commit(session, divide, 0)
        assert [job.state for job in app.jobs()] == ["delayed"]
    assert caught.value.__notes__ == ["The transaction has ended, but 1 of 1 calls to enqueue raised an exception."]


@pytest.mark.parametrize("as_in_an_event", [False, True])
def test_an_async_commit_enqueues_outside_the_event_loop(app, later, monkeypatch, as_in_an_event):
    from sqlalchemy.ext.asyncio import AsyncSession

    threads, send = [], app.producer.send_accepted
    monkeypatch.setattr(
        app.producer, "send_accepted", lambda *args: threads.append(threading.get_ident()) or send(*args)
    )

    async def request():
        async with AsyncSession() as session, session.begin():
            later(session.sync_session if as_in_an_event else session, "kept")
        assert enqueued(app) == ["kept"]

    asyncio.run(request())
    assert len(threads) == 1
    assert threads != [threading.get_ident()]


@pytest.mark.parametrize("in_test", [False, True])
def test_batch_closes_after_the_commit_that_sends_its_jobs(app, later, session, in_test):
    with app.testing() if in_test else nullcontext():
        with app.batch() as batch:
            later(session, 1)
        assert not batch.progress().closed
        session.commit()
        assert (enqueued(app), batch.progress().total, batch.progress().closed) == ([1], 1, True)


@pytest.mark.parametrize("target", ["class", "instance"])
def test_a_call_from_after_commit_sends_the_job(app, later, target):
    from sqlalchemy import event, orm

    factory = orm.sessionmaker()
    session = factory()
    event.listen(factory if target == "class" else session, "after_commit", lambda session: later(session, "late"))
    session.commit()
    assert enqueued(app) == ["late"]


def discarded(caplog):
    return [record.batchq for record in caplog.records if record.getMessage().startswith("commit_missing")]


@pytest.mark.filterwarnings("ignore:No commit followed")
def test_closing_without_a_commit_logs_every_job(app, later, session, caplog):
    refs = []
    for _ in range(2):
        session.commit()
        refs += [later(session, "too late"), later(session, "also too late")]
        session.close()
    assert [(event["handler"], event["job"]) for event in discarded(caplog)] == [("record", ref.id) for ref in refs]
    assert enqueued(app) == []


@pytest.mark.filterwarnings("ignore:No commit followed")
def test_closing_an_async_session_without_a_commit_warns(app, later, caplog):
    from sqlalchemy.ext.asyncio import AsyncSession

    async def request():
        async with AsyncSession() as session:
            await session.commit()
            later(session, "discarded")

    asyncio.run(request())
    assert [event["handler"] for event in discarded(caplog)] == ["record"]


@pytest.mark.parametrize(
    ("action", "level", "shown"),
    [("always", "WARNING", 1), ("error", "WARNING", 1), ("ignore", "WARNING", 0), ("always", "ERROR", 0)],
)
def test_first_discarded_job_of_a_line_is_also_a_python_warning(later, session, caplog, action, level, shown):
    """A log handler such as Flask-DebugToolbar's keeps the event from the console."""
    uncommitted.warn_once.cache_clear()
    caplog.set_level(level, "batchq")
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("ignore")
        warnings.simplefilter(action, RuntimeWarning)
        for _ in range(2):
            session.commit()
            later(session, "too late")
            session.close()
    assert [one.filename for one in caught if "a job of record was not" in str(one.message)] == [__file__] * shown


def test_a_request_that_ends_before_its_commit_does_not_warn(app, later, session, caplog):
    with session.begin_nested():
        later(session, "refused")
    session.close()
    assert (enqueued(app), discarded(caplog)) == ([], [])


@pytest.mark.parametrize("end", ["commit", "rollback"])
def test_a_commit_or_a_rollback_does_not_warn(app, later, session, end, caplog):
    session.commit()
    transaction = session.begin()
    later(session, "outer")
    session.begin_nested()
    later(session, "inner")
    getattr(transaction, end)()
    session.close()
    assert not discarded(caplog)
