"""The transactional outbox through SQLAlchemy, including everything that it shares with Django."""

import asyncio
import contextlib
import datetime
import threading
from itertools import islice
from unittest import mock

import pytest

from batchq import Middleware, StoreError, StoreUnavailable
from batchq.core.formats.states import State
from batchq.features.outbox import checks, sender, tables_of, tasks
from batchq.features.outbox.relay import PAGE_ROWS, Transfer
from tests.support.dependencies import require
from tests.support.servers import Server, flavours

require("sqlalchemy")

import sqlalchemy as sa  # noqa: E402
from sqlalchemy import orm  # noqa: E402

from batchq.sqlalchemy import enqueue_on_commit, use_outbox  # noqa: E402

on_sqlite = pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)
on_servers = pytest.mark.parametrize("database_url", ["postgresql", "mysql"], indirect=True)


def test_only_committed_jobs_are_stored_and_the_table_is_left_empty(shop):
    with shop.session() as session:
        shop.add(session, "rolled back")
        with session.begin_nested():
            shop.add(session, "released, then rolled back")
        session.rollback()
        first = shop.add(session, "first \N{PILE OF POO}\0")
        with session.begin_nested() as savepoint:
            shop.add(session, "savepoint")
            savepoint.rollback()
        with session.begin_nested():
            shop.add(session, "x" * 100_000)
        shop.add(session, "last")
        assert (first.status(), shop.run_jobs()) == (None, [])
        session.commit()
    assert (first.created, first.spooled, shop.rows()) == (True, False, [])
    assert shop.run_jobs() == ["first \N{PILE OF POO}\0", "x" * 100_000, "last"]


def test_a_row_is_stored_once_however_often_it_is_sent(shop):
    shop.commit_and_die("unsent \N{PILE OF POO}")
    with mock.patch.object(Transfer, "record"):
        shop.commit("sent, but not deleted")
    rows = shop.rows()
    assert shop.run_jobs() == ["sent, but not deleted"]
    assert (shop.relay(), shop.rows(), shop.run_jobs()) == (2, [], ["unsent \N{PILE OF POO}"])
    shop.commit("later")
    shop.execute(shop.table.insert().values([row._asdict() for row in rows]))
    assert (shop.relay(), shop.run_jobs()) == (2, ["later"])


@on_sqlite
@pytest.mark.gate
def test_jobs_share_their_idempotency_keys_in_redis(shop, servers, prefix):
    for number in range(30):
        shop.commit(number)
    assert len(servers.get(flavours()[0]).client.keys(f"{prefix}:*outbox-*")) == 1
    assert shop.run_jobs() == list(range(30))


@on_sqlite
@pytest.mark.parametrize("url", [None, "memory:"])
@pytest.mark.gate
def test_a_large_transaction_leaves_few_keys_and_its_rows_are_stored_once_in_any_order(new_shop, servers, prefix, url):
    shop = new_shop(url)
    shop.commit_and_die(*range(1050))
    rows = shop.rows()
    shop.execute(shop.table.delete().where(shop.table.c.id % 2 == 1))
    assert shop.relay() == 525
    # Only the idempotency keys can now prevent duplicates.
    assert shop.app.store.purge("default", State.PENDING, [job.id for job in shop.app.jobs(queue="default")]) == 525
    shop.execute(shop.table.insert().values([row._asdict() for row in rows]))
    assert shop.relay() == 1050
    shop.commit(*range(150))
    stats = shop.app.store.stats("default")
    assert (stats.totals["enqueued"], shop.rows()) == (1200, [])
    # The purge leaves one more, for its reply.
    assert len(servers.get(flavours()[0]).client.keys(f"{prefix}:*:mark:*")) <= sender.MAX_STREAMS + 3


def test_later_transaction_first_sends_the_unsent_rows_of_its_sequence(shop):
    shop.commit_and_die(1, 2, sequence="a")
    shop.commit_and_die("other", sequence="A")
    [ref] = shop.commit(3, sequence="a")
    assert (ref.spooled, shop.run_jobs(), len(shop.rows())) == (False, [1, 2, 3], 1)


@on_sqlite
@pytest.mark.parametrize("sent_by", ["its producer", "a later producer", "a relay"])
def test_a_row_does_not_overtake_its_sequence_in_the_fallback_spool(new_shop, tmp_path, monkeypatch, sent_by):
    shop = new_shop(fallback=True, spool=str(tmp_path / "spool"))
    with mock.patch.object(type(shop.app.store), "enqueue", side_effect=StoreUnavailable("down")):
        assert shop.record.options(sequence="a").enqueue(1).spooled
    if sent_by == "its producer":
        shop.commit(2, sequence="a")
    else:
        shop.commit_and_die(2, sequence="a")
    if sent_by == "a relay":
        monkeypatch.setattr(tasks, "POLL_S", 0)
        with contextlib.closing(tables_of(shop.app.producer)[0].open()) as table:
            assert [report["waiting"] for report in islice(tasks._passes(table, shop.app.settings), 3)] == [1, 1, 1]
    [ref] = shop.commit(3, sequence="a")
    assert (ref.spooled, shop.run_jobs()) == (False, [1, 2, 3])


@on_sqlite
@pytest.mark.gate
def test_a_job_waits_behind_a_long_backlog_of_its_sequence(shop):
    count = 2 * PAGE_ROWS + 5
    shop.commit_and_die(*range(count), sequence="a")
    [ref] = shop.commit(count, sequence="a")
    assert (ref.spooled, shop.run_jobs()) == (True, [])
    assert (shop.relay(), shop.run_jobs()) == (count + 1, list(range(count + 1)))


@on_servers
def test_a_row_that_commits_after_a_higher_id_is_not_skipped_or_waited_for(shop):
    with shop.session() as slow, mock.patch.object(sender, "send"):
        with slow.begin_nested():
            shop.add(slow, "lower id", sequence="a")
        shop.commit("higher id", "too", sequence="a")
        assert shop.relay() == 2
        slow.commit()
    shop.commit("after both", sequence="a")
    assert shop.run_jobs() == ["higher id", "too", "lower id", "after both"]


@pytest.mark.gate
def test_concurrent_relays_and_a_producer_keep_the_order(shop):
    shop.commit_and_die(*range(60), sequence="a")
    relays = [threading.Thread(target=shop.relay) for _ in range(3)]
    for relay in relays:
        relay.start()
    for number in range(60, 70):
        shop.commit(number, sequence="a")
    for relay in relays:
        relay.join()
    assert (shop.run_jobs(), shop.rows()) == (list(range(70)), [])


def test_a_bad_row_is_kept_and_reported_and_blocks_nothing(shop):
    shop.commit_and_die(1, 2, 3, sequence="a")
    bad = shop.rows()[1]
    update = shop.table.update().where(shop.table.c.id == bad.id)
    shop.execute(update.values(body="\N{PILE OF POO}".encode()))
    assert (shop.relay(), shop.relay(), shop.run_jobs()) == (2, 0, [1, 3])
    assert [row.error[:7] for row in shop.rows()] == ["line 1:"]
    assert [one.level for one in checks.examine(shop.app.producer)] == ["ok", "bad"]
    shop.execute(update.values(body=bad.body, error=None))
    assert (shop.relay(), shop.run_jobs()) == (1, [2])


@on_sqlite
def test_doctor_reports_old_rows_and_a_missing_table(shop):
    shop.commit_and_die(1)
    shop.execute(shop.table.update().values(created_ms=1))
    [finding] = checks.examine(shop.app.producer)
    assert (finding.level, "has 1 job waiting" in finding.text) == ("bad", True)
    shop.table.drop(shop.engine)
    [finding] = checks.examine(shop.app.producer)
    assert "no such table" in finding.text
    with pytest.raises(sa.exc.OperationalError, match="no such table"):
        shop.commit(2)


@pytest.mark.process
@on_sqlite
def test_the_commit_succeeds_while_redis_is_full_or_down(new_shop, monkeypatch):
    monkeypatch.setattr(sender, "PAUSE_S", 0)
    server = Server(flavours()[0])
    try:
        shop = new_shop(server.url, enqueue_timeout="50ms")
        server.client.config_set("maxmemory", 1)
        refs = shop.commit(1, sequence="a")
        assert shop.relay() == 0
        server.kill()
        refs += shop.commit(2, 3, sequence="a")
        assert ([ref.spooled for ref in refs], shop.relay(), len(shop.rows())) == ([True] * 3, 0, 3)
        server.start()
        shop.app.configure(enqueue_timeout="30s")
        assert (shop.relay(), shop.run_jobs()) == (3, [1, 2, 3])
    finally:
        server.stop()


@on_sqlite
@pytest.mark.parametrize("url", [None, "memory:"])
def test_a_full_queue_keeps_its_rows_and_does_not_hold_up_another(new_shop, url):
    shop = new_shop(url, max_pending="full:1")
    refs = shop.commit(*range(PAGE_ROWS + 2), queue="full")
    shop.commit_and_die("free")
    assert [ref.spooled for ref in refs[:3]] == [False, True, True]
    assert (shop.relay(), shop.run_jobs()) == (1, ["free"])
    assert (shop.run_jobs("full"), shop.relay(), shop.run_jobs("full")) == ([0], 1, [1])


@on_sqlite
@pytest.mark.parametrize("url", [None, "memory:"])
def test_a_relayed_job_is_the_same_as_one_that_is_enqueued_directly(new_shop, url):
    class Tenant(Middleware):
        def before_enqueue(self, job):
            job.metadata["tenant"] = "t1"

    shop = new_shop(url)
    shop.app.add_middleware(Tenant())

    @shop.app.job
    def typed(value: dict, when: datetime.datetime):
        pass

    at = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=1)
    value = {"big": 2**63, "float": 1e-7, "text": '}"\\'}
    cases = [
        {"priority": 5, "max_attempts": 2, "timeout": 9, "result": 60, "job_id": "mine"},
        {"at": at, "max_attempts": "unlimited", "unique": "k{}", "unique_until": "start"},
        {"delay": 3600, "expires": 7200},
        {"unique": True, "debounce": 3600, "max_wait": 7200},
        {"group": "g", "weight": 3, "sequence": "s", "halt_on_dead": True, "expires": at},
    ]
    for options in cases:
        direct = typed.options(queue="direct", **options).enqueue(value, when=at)
        with mock.patch.object(sender, "send"), shop.session.begin() as session:
            relayed = enqueue_on_commit(session, typed.options(queue="relayed", **options), value, when=at)
        assert shop.relay() == 1
        one, other = (shop.app.store.get(ref.queue, ref.id).as_dict() for ref in (direct, relayed))
        assert one.keys() == other.keys()
        for key in one.keys() - {"id", "queue"}:
            is_time = type(one[key]) is int and one[key] > 10**12
            assert other[key] == (pytest.approx(one[key], abs=600_000) if is_time else one[key]), (options, key)


@on_sqlite
def test_duplicates_are_reported_as_without_an_outbox(shop):
    first, second = shop.commit(1, 2, unique="key")
    named, again = shop.commit(3, 4, job_id="mine")
    assert (second.id, second.created, named.created, again.created) == (first.id, False, True, False)
    assert (shop.run_jobs(), shop.rows()) == ([1, 3], [])


@on_sqlite
def test_around_enqueue_wraps_each_send_and_its_error_loses_no_job(shop):
    seen = []

    class Watch(Middleware):
        @contextlib.contextmanager
        def around_enqueue(self, name, queue):
            if queue == "refused":
                raise PermissionError
            yield
            seen.append(shop.app.store.stats(queue).counts["pending"])

    shop.app.add_middleware(Watch())
    shop.commit(1, 2)
    with pytest.raises(PermissionError):
        shop.commit(3, queue="refused")
    assert (seen, shop.relay(), shop.run_jobs("refused")) == ([1, 2], 1, [3])


@on_sqlite
def test_batch_stays_open_for_jobs_that_wait_in_the_outbox(new_shop):
    shop = new_shop(max_pending=1)
    with pytest.raises(StoreError, match="waits in the outbox"), shop.app.batch() as batch:
        shop.commit(1, 2)
    assert (shop.run_jobs(), batch.progress().finished, shop.relay()) == ([1], False, 1)
    batch.close()
    assert (shop.run_jobs(), batch.progress().total, batch.progress().finished) == ([2], 2, True)


@on_sqlite
def test_a_job_that_commits_after_its_batch_has_ended_runs_without_it(shop):
    with shop.session() as session, shop.session() as dying:
        # The batch does not wait for the transactions.
        with shop.app.immediately(), shop.app.batch() as batch:
            shop.add(session, 3, sequence="a")
            shop.add(dying, 1, sequence="a")
        with mock.patch.object(sender, "send"):
            dying.commit()
        shop.commit_and_die(2, sequence="a")
        session.commit()
    shop.relay()
    assert (shop.run_jobs(), batch.progress().total) == ([1, 2, 3], 0)


@on_sqlite
def test_rows_are_written_in_the_transaction_from_any_event_or_open_savepoint(shop):
    with shop.session() as session, mock.patch.object(sender, "send"):
        sa.event.listen(session, "before_commit", lambda _: shop.add(session, "before"), once=True)
        sa.event.listen(shop.engine, "commit", lambda connection: at_commit.append(count(connection)))
        at_commit, count = [], lambda connection: len(connection.execute(shop.table.select()).all())
        session.commit()
        with session.begin():
            shop.add(session, "outer")
            session.begin_nested()
            shop.add(session, "left open")
        sa.event.listen(session, "after_commit", lambda _: shop.add(session, "after"), once=True)
        session.commit()
    assert at_commit == [1, 3, 4]
    assert (shop.relay(), shop.run_jobs()) == (4, ["before", "outer", "left open", "after"])


@on_servers
@pytest.mark.parametrize("end", ["commit", "rollback"])
def test_session_that_joined_an_outer_transaction_follows_its_outcome(shop, end):
    with shop.engine.connect() as connection:
        connection.begin()
        with orm.Session(connection) as session, session.begin():
            shop.add(session, 1)
        assert shop.run_jobs() == []
        getattr(connection, end)()
        with orm.Session(connection) as session, session.begin():
            shop.add(session, 2)
        assert shop.run_jobs() == [2]
    assert shop.relay() == (end == "commit")


@on_sqlite
def test_a_session_with_several_databases_writes_to_the_one_that_it_changes(shop, tmp_path):
    class Base(orm.DeclarativeBase):
        pass

    class Order(Base):
        __tablename__ = "orders"
        id = sa.Column(sa.Integer, primary_key=True)

    orders = sa.create_engine(f"sqlite:///{tmp_path}/orders.db")
    use_outbox(shop.app, orders, Base.metadata)
    Base.metadata.create_all(orders)
    with orm.Session(shop.engine, binds={Order: orders}) as session, mock.patch.object(sender, "send"):
        session.add(Order())
        shop.add(session, 1)
        session.commit()
    assert [table.backlog().waiting for table in tables_of(shop.app.producer)] == [0, 1]
    orders.dispose()


@pytest.mark.parametrize("database_url", ["sqlite", "postgresql"], indirect=True)
def test_an_async_session_and_a_relay_on_an_async_engine(shop, database_url):
    from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

    engine = create_async_engine(database_url.replace("sqlite:", "sqlite+aiosqlite:"))
    use_outbox(shop.app, engine, shop.table.metadata)

    async def commit(value):
        async with AsyncSession(engine) as session, session.begin():
            sa.event.listen(session.sync_session, "before_commit", lambda _: shop.add(session, -value, sequence="a"))
            shop.add(session, value, sequence="a")

    async def main():
        with mock.patch.object(sender, "send"):
            await commit(1)
        await commit(2)
        with mock.patch.object(sender, "send"):
            await commit(3)
        await engine.dispose()

    asyncio.run(main())
    assert shop.run_jobs() == [1, -1, 2, -2]
    assert (shop.relay(), shop.run_jobs()) == (2, [3, -3])


@on_sqlite
@pytest.mark.parametrize("inline", [False, True])
def test_harness_uses_a_separate_outbox(new_shop, inline):
    shop, ran = new_shop(max_pending=1), []
    shop.commit_and_die("real", sequence="a")
    note = shop.app.job(name="note")(lambda value: ran.append(value))
    with shop.app.testing(inline=inline) as jobs, shop.session() as session:
        enqueue_on_commit(session, note, "rolled back")
        session.rollback()
        for number in range(3):
            enqueue_on_commit(session, note.options(sequence="a"), number)
        jobs.run_pending()
        assert ran == []
        session.commit()
        jobs.run_pending()
    assert (ran, len(shop.rows())) == ([0, 1, 2], 1)
