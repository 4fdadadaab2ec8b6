"""The outbox with the schemas, replicas, shards and custom connections that SQLAlchemy's documentation describes."""

import asyncio
import threading
from unittest import mock

import pytest

from batchq import ConfigError
from batchq.features.outbox import checks, sender, tables_of
from tests.support.dependencies import require

require("sqlalchemy")

import sqlalchemy as sa  # noqa: E402
from sqlalchemy import orm  # noqa: E402
from sqlalchemy.ext.horizontal_shard import ShardedSession  # noqa: E402

from batchq.sqlalchemy import use_outbox  # noqa: E402

on_postgresql = pytest.mark.parametrize("database_url", ["postgresql"], indirect=True)
on_sqlite = pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)


class Base(orm.DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id = sa.Column(sa.Integer, primary_key=True)


@pytest.fixture
def new_engine():
    engines = []

    def new(url, **options):
        engines.append(sa.create_engine(url, **options))
        return engines[-1]

    yield new
    for engine in engines:
        engine.dispose()


@pytest.fixture
def other_url(postgres):
    postgres.execute(f"create database {postgres.name}_other")
    return f"{postgres.url}_other"


def add_tenant(shop, name="acme"):
    """Create a schema with its own copy of the outbox table."""
    shop.execute(sa.schema.CreateSchema(name))
    shop.table.metadata.create_all(shop.engine.execution_options(schema_translate_map={None: name}))


def commit_both_ways(shop, new_session, work=lambda session: None):
    """Check that a producer sends its job, and that the relay sends the job of one that dies."""
    with new_session() as session, session.begin():
        ref = shop.add(session, "sent")
        work(session)
    assert (ref.spooled, shop.run_jobs()) == (False, ["sent"])
    with mock.patch.object(sender, "send"), new_session() as session, session.begin():
        shop.add(session, "relayed")
        work(session)
    assert (shop.relay(), shop.run_jobs()) == (1, ["relayed"])


@pytest.mark.parametrize(
    ("database_url", "sql"),
    [
        ("postgresql", "SET LOCAL search_path TO {}, public"),
        ("postgresql", "SET search_path TO {}"),
        ("mysql", "USE {}"),
    ],
    indirect=["database_url"],
)
def test_a_transaction_that_selects_a_tenant(shop, sql, prefix):
    add_tenant(shop, f"{prefix}_acme")
    commit_both_ways(shop, shop.session, lambda session: session.execute(sa.text(sql.format(f"{prefix}_acme"))))


@on_postgresql
def test_a_listener_that_selects_the_tenant_of_the_thread(shop):
    add_tenant(shop)
    local = threading.local()

    @sa.event.listens_for(shop.engine, "begin")
    def select_tenant(connection):
        connection.exec_driver_sql(f"SET LOCAL search_path TO {getattr(local, 'tenant', 'public')}")

    def new_session():
        local.tenant = "acme"
        session = shop.session()
        sa.event.listen(session, "after_commit", lambda _: delattr(local, "tenant"))
        return session

    commit_both_ways(shop, new_session)


@on_postgresql
@pytest.mark.parametrize("kind", ["schema_translate_map", "connect_args"])
def test_an_engine_for_each_tenant(shop, new_engine, kind):
    add_tenant(shop)
    if kind == "connect_args":
        engine = new_engine(shop.engine.url, connect_args={"options": "-c search_path=acme"})
    else:
        engine = shop.engine.execution_options(schema_translate_map={None: "acme"})
    commit_both_ways(shop, orm.sessionmaker(engine))


@on_postgresql
def test_an_async_session_that_selects_a_tenant(shop, database_url):
    from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

    add_tenant(shop)
    engine = create_async_engine(database_url)
    use_outbox(shop.app, engine, shop.table.metadata)

    async def main():
        async with AsyncSession(engine) as session, session.begin():
            await session.execute(sa.text("SET LOCAL search_path TO acme"))
            shop.add(session, 1)
        await engine.dispose()

    asyncio.run(main())
    assert shop.run_jobs() == [1]


@on_postgresql
@pytest.mark.parametrize(
    "options",
    [
        {"execution_options": {"schema_translate_map": {None: "My Shop"}}},
        {"connect_args": {"options": '-c search_path="My\\ Shop"'}},
    ],
)
def test_an_app_that_lives_in_another_schema(new_shop, postgres, options):
    postgres.execute('create schema "My Shop"')
    shop = new_shop(engine_options=options)
    commit_both_ways(shop, shop.session)
    assert postgres.execute("select schemaname from pg_tables where tablename = 'batchq_outbox'") == [("My Shop",)]


@on_postgresql
def test_a_table_that_only_tenants_have_is_refused_before_the_commit(shop):
    add_tenant(shop)
    shop.table.drop(shop.engine)
    with shop.session() as session:
        session.execute(sa.text("SET LOCAL search_path TO acme, public"))
        shop.add(session, 1)
        with pytest.raises(sa.exc.ProgrammingError, match="in a schema that all tenants share"):
            session.commit()


@on_postgresql
def test_doctor_finds_rows_in_a_tenants_table_and_they_can_be_moved(shop):
    add_tenant(shop)
    shop.commit_and_die(1)
    columns = "call_key, queue, sequence_key, batch, body, created_ms"
    move = (
        f"WITH moved AS (DELETE FROM {{}}.batchq_outbox RETURNING *) INSERT INTO {{}}.batchq_outbox ({columns}) "
        f"SELECT {columns} FROM moved ORDER BY id"
    )
    shop.execute(shop.table.update().values(created_ms=shop.table.c.created_ms - 60_000))
    shop.execute(sa.text(move.format("public", "acme")))
    [bad] = [one.text for one in checks.examine(shop.app.producer) if one.level != "ok"]
    assert "1 jobs wait in acme.batchq_outbox" in bad
    shop.execute(sa.text(move.format("acme", "public")))
    assert (shop.relay(), shop.run_jobs()) == (1, [1])
    assert [one.level for one in checks.examine(shop.app.producer)] == ["ok"]


@on_postgresql
def test_doctor_refuses_an_outbox_on_a_replica(shop, new_engine):
    replica = new_engine(shop.engine.url, connect_args={"options": "-c default_transaction_read_only=on"})
    use_outbox(shop.app, replica, shop.table.metadata)
    assert ["read-only" in one.text for one in checks.examine(shop.app.producer) if one.level != "ok"] == [True]


@on_postgresql
@pytest.mark.parametrize("change", ["object", "function", "nothing"])
def test_a_session_that_reads_from_a_follower(shop, new_engine, other_url, change):
    follower = new_engine(other_url)
    for engine in (shop.engine, follower):
        Base.metadata.create_all(engine)
    shop.execute(sa.text("CREATE FUNCTION add() RETURNS void LANGUAGE sql AS 'INSERT INTO orders DEFAULT VALUES'"))

    class RoutingSession(orm.Session):
        def get_bind(self, mapper=None, clause=None, bind=None):
            if mapper and not issubclass(mapper.class_, Base):
                raise LookupError
            return bind or (shop.engine if self._flushing else follower)

    def work(session):
        session.scalars(sa.select(Order)).all()
        if change == "object":
            session.add(Order())
        elif change == "function":
            session.execute(sa.text("SELECT add()"), bind_arguments={"bind": shop.engine})

    commit_both_ways(shop, RoutingSession, work)


@on_postgresql
def test_the_row_is_on_the_shard_that_was_changed(shop, new_engine, other_url):
    shards = {"read": shop.engine, "changed": new_engine(other_url)}
    use_outbox(shop.app, shards["changed"], shop.table.metadata).create(shards["changed"])
    for engine in shards.values():
        Base.metadata.create_all(engine)
    session = ShardedSession(
        shards=shards,
        shard_chooser=lambda *args, **kwargs: "changed",
        identity_chooser=lambda *args, **kwargs: list(shards),
        execute_chooser=lambda context: list(shards),
    )
    with mock.patch.object(sender, "send"), session, session.begin():
        session.scalars(sa.select(Order)).all()
        shop.add(session, 1)
        session.add(Order())
    assert [table.backlog().waiting for table in tables_of(shop.app.producer)] == [0, 1]


@on_postgresql
def test_an_engine_with_the_same_url_and_another_database_is_refused(shop, new_engine, other_url, postgres):
    custom = new_engine(shop.engine.url, connect_args={"dbname": f"{postgres.name}_other"})
    shop.table.create(custom)
    with orm.Session(custom) as session:
        shop.add(session, 1)
        with pytest.raises(ConfigError, match="reach different databases"):
            session.commit()
    named = new_engine(
        other_url, creator=lambda: custom.dialect.loaded_dbapi.connect(other_url.replace("+psycopg", ""))
    )
    use_outbox(shop.app, named, shop.table.metadata)
    commit_both_ways(shop, orm.sessionmaker(named))


@on_sqlite
def test_a_failed_commit_leaves_no_job_under_autocommit(new_shop):
    shop = new_shop(engine_options={"isolation_level": "AUTOCOMMIT"})
    Base.metadata.create_all(shop.engine)
    shop.execute(sa.insert(Order).values(id=1))
    with shop.session() as session:
        session.add(Order(id=1))
        shop.add(session, 1)
        with pytest.raises(sa.exc.IntegrityError):
            session.commit()
    assert shop.rows() == []
    commit_both_ways(shop, shop.session, lambda session: session.add(Order()))


@on_sqlite
def test_the_applications_listeners_still_see_unflushed_objects_and_can_add_jobs(shop):
    Base.metadata.create_all(shop.engine)
    seen = []
    sa.event.listen(shop.session, "before_commit", lambda session: seen.append(len(session.new)))
    sa.event.listen(shop.session, "after_flush", lambda session, _: shop.add(session, "flush", sequence="a"))
    with mock.patch.object(sender, "send"), shop.session.begin() as session:
        session.add(Order())
        shop.add(session, "call", sequence="a")
    assert (seen, shop.relay(), shop.run_jobs()) == ([1], 2, ["call", "flush"])


@on_postgresql
def test_only_the_applications_transaction_is_serializable(new_shop):
    shop, levels = new_shop(engine_options={"isolation_level": "SERIALIZABLE"}), []
    shop.commit("looks the table up")

    @sa.event.listens_for(shop.engine, "after_cursor_execute")
    def note(connection, cursor, statement, *rest):
        levels.append((statement.split()[0], cursor.connection.execute("SHOW transaction_isolation").fetchone()[0]))

    shop.commit(1)
    with shop.engine.connect() as connection:
        for _ in range(2):
            with orm.Session(connection) as session, session.begin():
                shop.add(session, 2)
    assert levels == [("INSERT", "serializable"), ("SELECT", "read committed"), ("DELETE", "read committed")] * 3
