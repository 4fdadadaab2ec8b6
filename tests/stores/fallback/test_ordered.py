"""With `ordered`, a new job never overtakes the jobs in the fallback spool."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from batchq import App
from batchq.core.formats.states import State
from batchq.core.storage.store import RetentionPeriods
from batchq.features.outbox.relay import check_fallback
from batchq.job import NewJob, new_id, pack_row
from batchq.spool import drop
from batchq.spool.disk import fs
from batchq.spool.inbox import Inbox, census
from batchq.spool.inbox_format import address_of
from batchq.stores.fallback.forward import RedisDrain
from batchq.stores.redis.durability import ForwardConfirm
from batchq.stores.redis.store import RedisStore
from tests.stores.fallback.confirmation import (
    UNSYNCED,
    aof_size,
    cut_power,
    forwarder_to,
    sent_files,
    spool_jobs,
)
from tests.support.proxy import Proxy
from tests.support.servers import Server
from tests.support.spools import a_job
from tests.support.timeouts import HOUR_S, set_timeout
from tests.support.waiting import let_pass, until


@pytest.fixture
def app(redis_server: Server, prefix: str, spool: Path) -> Iterator[App]:
    app = App(redis_server.url, prefix=prefix, spool=str(spool), fallback_ephemeral=True, ordered=True)
    yield app
    app.close()


def pending_arguments(store: RedisStore) -> list[object]:
    return [job.args[0] for job in store.jobs("default", State.PENDING, limit=5000).jobs]


def test_ordered_enqueue_does_not_overtake_spooled_jobs(app: App, store: RedisStore, spool: Path) -> None:
    @app.job
    def note(n: int) -> None:
        """Never called."""

    assert not note.enqueue(0).spooled
    # Another process could not reach Redis and spooled these jobs.
    for n in (1, 2, 3):
        drop(spool, [("default", NewJob(new_id(), pack_row("note", [n])))])
    lock = fs.open_lock(str(spool / "sweep"))
    assert fs.try_lock(lock)
    assert note.enqueue(4).spooled
    assert note.enqueue_many((n,) for n in range(5, 1005)).spooled == 1000
    fs.close(lock)
    until(lambda: not note.enqueue(-1).spooled, "the spool is empty")
    found = pending_arguments(store)
    assert found[:1005] == list(range(1005))
    assert set(found[1005:]) == {-1}


@pytest.mark.gate
def test_ordered_jobs_reach_redis_in_order_across_queues(app, store, spool, monkeypatch):
    monkeypatch.setattr("batchq.spool.inbox_backlog.MAX_NAMES", 8)
    drop(spool, [("orders", a_job("first"))])
    with Inbox(spool).locked():
        refs = [app.enqueue("note", queue="orders" if n % 4 else "mail") for n in range(20)]
        assert all(ref.spooled for ref in refs)
        assert app.call("note").options(queue="bulk").enqueue_many([()] * 1500).spooled == 1500
    received, enqueue_calls = [], store.enqueue_calls

    def record(calls):
        received.extend(job.id for call in calls for job in call.jobs)
        return enqueue_calls(calls)

    monkeypatch.setattr(store, "enqueue_calls", record)
    drain = RedisDrain(store, spool, RetentionPeriods())
    while drain.run().files:
        pass
    assert received[:21] == ["first", *(ref.id for ref in refs)]
    assert not app.enqueue("note").spooled


def test_ordered_job_is_forwarded_past_a_full_queue(app, store, spool):
    app.configure(max_pending="reports:1")
    store.enqueue("reports", [a_job()])
    drop(spool, [("reports", a_job())])
    app.enqueue("note", [1])
    with app.batch():
        app.enqueue("note", [2], sequence="s", queue="other")
    check_fallback(app.producer._fallback, "outbox", [a_job()])
    RedisDrain(store, spool, RetentionPeriods(), max_pending=lambda queue: int(queue == "reports")).run()
    assert pending_arguments(store) == [1]
    assert census(spool).files == 1


def test_ordered_enqueue_ignores_unconfirmed_files_and_files_for_other_servers(
    app: App, store: RedisStore, spool: Path
) -> None:
    @app.job
    def note(n: int) -> None:
        """Never called."""

    drop(spool, [("default", a_job())], to=address_of("elsewhere.example:6379/0 bq"))
    spool_jobs(spool, "a")
    RedisDrain(store, spool, RetentionPeriods(), confirm="grace").run()
    assert len(sent_files(spool)) == 1
    assert not note.enqueue(1).spooled
    assert note.enqueue_many([(2,), (3,)]).spooled == 0
    assert pending_arguments(store) == [1, 2, 3]


@pytest.mark.slow_variants("grace")
@pytest.mark.parametrize("confirm", ["waitaof", "grace"])
def test_ordered_enqueue_follows_forwarded_jobs_that_redis_lost(
    valkey: Callable[..., Server], spool: Path, confirm: ForwardConfirm
) -> None:
    """The producer makes no call during the outage, so it does not see the restart as a failure."""
    server = valkey(*UNSYNCED)
    with App(
        server.url,
        prefix="c",
        spool=str(spool),
        fallback_ephemeral=True,
        ordered=True,
        forward_confirm=confirm,
    ) as app:
        drop(spool, [("default", NewJob(new_id(), pack_row("note", [1])))])
        before = aof_size(server)
        assert not app.enqueue("note", args=[2]).spooled
        assert len(sent_files(spool)) == 1
        cut_power(server, before)
        server.client.config_set("appendfsync", "no")
        app.enqueue("note", args=[3])
        until(lambda: not app.enqueue("note", args=[4]).spooled, "the spool is empty")
        found = pending_arguments(RedisStore(server.url, prefix="c"))
    assert found[:2] == [1, 3], "the job that was enqueued directly is lost"
    assert set(found[2:]) == {4}


def test_ordered_enqueue_sees_files_that_another_forwarder_restores_during_its_check(
    valkey: Callable[..., Server], spool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The file moves from sent/ to work/ between the listings of the two folders."""
    server = valkey(*UNSYNCED)
    base: dict[str, object] = {"prefix": "c", "spool": str(spool), "fallback_ephemeral": True}
    names, restored = fs.scan, []

    def list_and_restore(path: str) -> list[str]:
        found = list(names(path))
        if path.endswith("work") and not restored:
            restored.extend(sent_files(spool))
            for name in restored:
                fs.move(str(spool / "inbox" / "sent" / name), str(spool / "inbox" / "work" / name.partition("-")[2]))
        return found

    with App(server.url, ordered=True, forward_confirm="grace", **base) as app:
        drop(spool, [("default", NewJob(new_id(), pack_row("note", [1])))])
        before = aof_size(server)
        forwarder_to(server, spool, "grace", hold_s=60.0).run()
        cut_power(server, before)
        monkeypatch.setattr(fs, "scan", list_and_restore)
        app.enqueue("note", args=[2])
        until(lambda: not app.enqueue("note", args=[3]).spooled, "the spool is empty")
        assert restored
        assert pending_arguments(RedisStore(server.url, prefix="c"))[:2] == [1, 2]


@pytest.mark.slow_variants("waitaof")
@pytest.mark.parametrize("confirm", ["waitaof", "grace"])
def test_unresponsive_server_delays_only_the_first_ordered_enqueue(
    valkey: Callable[..., Server], spool: Path, confirm: ForwardConfirm
) -> None:
    server = valkey(*UNSYNCED)
    base: dict[str, object] = {"prefix": "c", "spool": str(spool), "fallback_ephemeral": True}
    with Proxy(server.port) as proxy, App(proxy.url, ordered=True, forward_confirm=confirm, **base) as app:
        to = address_of(app.store.destination)  # type: ignore[attr-defined]
        drop(spool, [("default", a_job())], to=to)
        assert not app.enqueue("note").spooled
        assert len(sent_files(spool)) == 1
        proxy.silent = True
        set_timeout(app, 0.2)
        assert app.enqueue("note").spooled
        set_timeout(app, HOUR_S)
        for _ in range(4):
            let_pass(0.3)
            assert app.enqueue("note").spooled
        proxy.silent = False
