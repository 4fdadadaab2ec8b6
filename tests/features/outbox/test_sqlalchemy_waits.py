"""Plain `enqueue` while the caller's SQLAlchemy session has changes."""

import asyncio
import gc
from contextvars import Context
from types import SimpleNamespace
from unittest import mock

import pytest

from batchq import App, ConfigError, current_job
from tests.support.dependencies import require
from tests.support.program import Program
from tests.support.waiting import until

require("sqlalchemy")
import sqlalchemy as sa  # noqa: E402
from sqlalchemy import orm  # noqa: E402

from batchq.sqlalchemy import enqueue_on_commit  # noqa: E402

on_sqlite = pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)


class Base(orm.DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    total: orm.Mapped[int] = orm.mapped_column(default=0)


@pytest.fixture
def shop(database_url):
    engine = sa.create_engine(database_url)
    Base.metadata.create_all(engine)
    with App("memory:") as app:
        new_session = orm.sessionmaker(engine)
        with new_session.begin() as session:
            session.add(Order())
        yield SimpleNamespace(
            app=app,
            engine=engine,
            session=new_session,
            mail=app.job(name="mail", result=True)(lambda value: value),
            stored=lambda: [job.args[0] for job in app.jobs()],
        )
    engine.dispose()


CHANGES = (
    lambda session: session.add(Order()),
    lambda session: (session.add(Order()), session.flush()),
    lambda session: setattr(session.get(Order, 1), "total", session.get(Order, 1).total + 1),
    lambda session: session.execute(sa.update(Order).values(total=0)),
    lambda session: session.delete(session.scalars(sa.select(Order).order_by(Order.id.desc())).first()),
)


def test_job_waits_for_any_change_and_is_sent_by_any_end(shop):
    expected = []
    for change in CHANGES:
        for end in ("commit", "rollback", "close"):
            with shop.session() as session:
                change(session)
                shop.mail.enqueue(end)
                with session.begin_nested():
                    shop.mail.enqueue_many([(1,), (2,)])
                assert shop.stored() == expected
                getattr(session, end)()
                expected += [end, 1, 2]
                assert shop.stored() == expected


@on_sqlite
def test_job_does_not_wait_for_a_read_or_another_caller_or_in_immediately(shop):
    with shop.session() as session:
        session.get(Order, 1)
        shop.mail.enqueue("read")
        session.add(Order())
        Context().run(shop.mail.enqueue, "another request")
        with shop.app.immediately():
            shop.mail.enqueue("alert")
        assert shop.stored() == ["read", "another request", "alert"]


@on_sqlite
def test_job_waits_for_all_sessions(shop):
    with shop.session() as first, shop.session() as second:
        _ = first.add(Order()), second.add(Order()), shop.mail.enqueue(1)
        first.commit()
        shop.mail.enqueue(2)
        assert shop.stored() == []
    assert shop.stored() == [1, 2]


@on_sqlite
@pytest.mark.parametrize(("end", "expected"), [("commit", [1, 2, 3, 4, 5]), ("rollback", [1, 3, 5])])
def test_calls_keep_their_order_with_enqueue_on_commit(shop, end, expected):
    with shop.session() as session:
        session.add(Order())
        for number in (1, 3):
            shop.mail.enqueue(number)
            enqueue_on_commit(session, shop.mail, number + 1)
        shop.mail.enqueue(5)
        getattr(session, end)()
    assert shop.stored() == expected


@on_sqlite
@pytest.mark.gate
def test_job_is_sent_when_a_forgotten_session_is_freed(shop):
    session = shop.session()
    _ = session.add(Order()), shop.mail.enqueue(1)
    del session
    gc.collect()
    until(lambda: shop.stored() == [1], "the job is sent")


@on_sqlite
def test_early_answers_and_imports_are_refused(shop, tmp_path):
    (tmp_path / "rows.csv").write_text("value\n1\n")
    with shop.session.begin() as session:
        session.add(Order())
        ref = shop.mail.options(job_id="a").enqueue(1)
        for ask in (lambda: ref.created, ref.result, lambda: shop.app.import_file(tmp_path / "rows.csv", shop.mail)):
            with pytest.raises(ConfigError, match=r"app\.immediately"):
                ask()
    assert ref.created


@on_sqlite
@pytest.mark.parametrize("id_type", [int, "int"], ids=["class", "string"])
def test_none_is_refused_for_a_required_id_while_an_object_is_new(shop, id_type):
    @shop.app.job
    def receipt(order_id: id_type, coupon_id: int | None = None, note: str = ""): ...

    with shop.app.testing(), shop.session.begin() as session:
        session.add(order := Order())
        for call in (
            lambda: receipt.enqueue(order.id),
            lambda: receipt.enqueue_many([{"order_id": order.id}]),
            lambda: enqueue_on_commit(session, receipt, order.id),
        ):
            with pytest.raises(TypeError, match=r"None for order_id.*flush"):
                call()
        receipt.enqueue(1, None, None)
        assert shop.stored() == [1]


@on_sqlite
@pytest.mark.parametrize(("inline", "early"), [(False, [1]), (True, [])])
def test_in_a_test_a_job_waits_only_if_it_would_run_at_once(shop, inline, early):
    with shop.app.testing(inline=inline):
        with shop.session.begin() as session:
            session.add(Order())
            ref = shop.mail.enqueue(1)
            assert shop.stored() == early
        assert ref.status() == ("completed" if inline else "pending")


@on_sqlite
def test_async_tasks_wait_for_their_own_sessions(shop):
    require("aiosqlite", "greenlet")
    from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

    async def order(engine, changed, other_is_done):
        async with AsyncSession(engine) as session, session.begin():
            session.add(Order())
            await shop.mail.aenqueue("order")
            await shop.mail.aenqueue_many([("many",)])
            changed.set()
            await other_is_done.wait()
            assert shop.stored() == ["other"]

    async def main():
        engine = create_async_engine(shop.engine.url.set(drivername="sqlite+aiosqlite"))
        changed, done = asyncio.Event(), asyncio.Event()
        task = asyncio.create_task(order(engine, changed, done))
        await changed.wait()
        await shop.mail.aenqueue("other")
        done.set()
        await task
        await engine.dispose()

    asyncio.run(main())
    assert shop.stored() == ["other", "order", "many"]


def test_job_of_a_durable_step_sees_the_steps_row(shop):
    seen = []

    @shop.app.job
    def receipt(order_id: int):
        with shop.session() as session:
            seen.append(session.get(Order, order_id) is not None)

    def place():
        with shop.session.begin() as session:
            session.add(order := Order())
            session.flush()
            assert receipt.enqueue(order.id).status() is None

    @shop.app.job(durable=True)
    def checkout():
        current_job().step("place", place)
        current_job().sleep("pause", 60)

    with shop.app.testing(inline=True, raises=True) as jobs:
        checkout.enqueue()
        jobs.run_for(120)
    assert seen == [True]


@on_sqlite
def test_loop_of_edits_that_change_nothing_does_not_compare_all_objects_for_each_job(shop):
    with shop.session.begin() as session:
        session.add_all([Order() for _ in range(299)])
    with shop.session.begin() as session, mock.patch.object(session, "is_modified", wraps=session.is_modified) as spy:
        for order in session.scalars(sa.select(Order)).all():
            order.total = 0
            shop.mail.enqueue(order.id)
    assert spy.call_count < 300
    assert shop.app.store.stats("default").counts["pending"] == 300


#: The app precedes the import of SQLAlchemy, and nothing imports `batchq.sqlalchemy`.
SCRIPT = """
from batchq import App
app = App()
from sqlalchemy import create_engine, orm, text
session = orm.Session(create_engine("sqlite://"))

def change_and_enqueue(name):
    session.execute(text("CREATE TABLE IF NOT EXISTS orders (id int)"))
    session.execute(text("INSERT INTO orders VALUES (1)"))
    assert app.enqueue(name).status() is None

@app.job(max_attempts=1)
def first():
    change_and_enqueue("second")

@app.job
def second():
    print("second ran")

if __name__ == "__main__":
    change_and_enqueue("first")
"""


@pytest.mark.process
def test_job_is_sent_when_the_process_or_the_job_ends_without_ending_the_transaction(tmp_path):
    program = Program(tmp_path, {"script.py": SCRIPT})
    program.run("script.py")
    assert "second ran" in program.run("-m", "batchq", "start", "script:app", "-n", "1", "--burst").stdout


@on_sqlite
@pytest.mark.parametrize("method", sorted({"delete", "delete_all"}.intersection(vars(orm.Session))))
def test_job_waits_for_the_deletion_of_an_object_that_another_context_has_loaded(shop, method):
    """FastAPI runs each synchronous dependency in a context of its own."""
    with shop.session() as session:
        order = Context().run(session.get, Order, 1)
        getattr(session, method)(order if method == "delete" else [order])
        shop.mail.enqueue("deleted")
        assert shop.stored() == []
        session.commit()
    assert shop.stored() == ["deleted"]
