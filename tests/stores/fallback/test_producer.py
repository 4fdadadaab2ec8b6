"""Producers spool their jobs while Redis is unavailable, and forward them when it is back."""

import json
import logging
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from batchq import App, QueueFull, StoreFull, StoreUnavailable
from batchq.core.formats.states import ResultCode
from batchq.core.storage.store import RetentionPeriods
from batchq.job import Completed, IdempotencyKey, NewJob, new_id, pack_row
from batchq.spool import inbox
from batchq.stores.fallback.forward import RedisDrain
from batchq.stores.fallback.producer import Fallback
from batchq.stores.redis.store import RedisStore
from tests.support.proxy import Proxy
from tests.support.servers import Server, free_port
from tests.support.startup.sitecustomize import PATIENT_S
from tests.support.timeouts import HOUR_S, retry_once, set_timeout
from tests.support.waiting import DEADLINE_S, until

Q = "default"


@pytest.fixture
def app_on(prefix: str, spool: Path) -> Iterator[Callable[..., App]]:
    """Return a function that opens an app on a URL, with the test's spool."""
    apps: list[App] = []

    def make(url: str, **settings: object) -> App:
        base = {"prefix": prefix, "spool": str(spool), "fallback_ephemeral": True, "enqueue_timeout": 0.3}
        apps.append(App(url, **(base | settings)))
        return apps[-1]

    yield make
    for app in apps:
        app.close()


@pytest.fixture
def direct(store: RedisStore) -> RedisStore:
    """A store that bypasses the proxy."""
    return store


def spooled_lines(spool: Path) -> list[dict[str, object]]:
    """Return the parsed lines of all files in the inbox."""
    files = sorted((spool / "inbox" / "new").glob("*.ndjson"))
    return [json.loads(line) for file in files for line in file.read_text().splitlines()]


def forward_all(store: RedisStore, spool: Path) -> int:
    """Forward until the spool is empty, and return the number of jobs."""
    forwarder, jobs = RedisDrain(store, spool, RetentionPeriods(), everything=True), 0
    while (result := forwarder.run()).files or result.bad:
        jobs += result.jobs
    return jobs


def pending_ids(store: RedisStore) -> set[str]:
    from batchq.core.formats.states import State

    return {job.id for job in store.jobs(Q, State.PENDING, limit=5000).jobs}


# -- during an outage -------------------------------------------------------------------------------------------------


def test_refused_connection_delays_only_the_first_enqueue(app_on: Callable[..., App], spool: Path) -> None:
    app = app_on(f"redis://127.0.0.1:{free_port()}/0")
    for n in range(20):
        ref = app.enqueue("work", args=[n])
        assert (ref.spooled, ref.created) == (True, True)
        set_timeout(app, HOUR_S)
    assert [line["args"] for line in spooled_lines(spool)] == [[n] for n in range(20)]
    assert not any(line.get("maybe") for line in spooled_lines(spool)), "nothing was ever sent"


def test_unresponsive_server_delays_only_the_first_enqueue(
    redis_server: Server, app_on: Callable[..., App], spool: Path
) -> None:
    with Proxy(redis_server.port) as proxy:
        app = app_on(proxy.url, enqueue_timeout=PATIENT_S)
        assert not app.enqueue("work").spooled
        proxy.silent = True
        set_timeout(app, 1)
        began = time.monotonic()
        assert app.enqueue("work").spooled
        assert time.monotonic() - began > 0.9
        set_timeout(app, HOUR_S)
        for _ in range(10):
            assert app.enqueue("work").spooled
        first, *rest = spooled_lines(spool)
        assert first["maybe"] is True
        assert isinstance(first["mark"], list)
        assert not any("mark" in line for line in rest)
        proxy.silent = False


def test_enqueue_many_spools_every_job_during_an_outage(app_on: Callable[..., App], spool: Path) -> None:
    app = app_on(f"redis://127.0.0.1:{free_port()}/0")

    @app.job
    def work(n: int) -> None: ...

    summary = work.enqueue_many(((n,) for n in range(2000)), ids=True)
    assert (summary.created, summary.known, summary.spooled) == (2000, 0, 2000)
    assert summary.ids is not None
    assert [line["id"] for line in spooled_lines(spool)] == list(summary.ids)


@pytest.mark.parametrize("off", [None, False])
def test_enqueue_without_a_fallback_raises_store_unavailable(
    app_on: Callable[..., App], spool: Path, off: object, monkeypatch
) -> None:
    retry_once(monkeypatch)
    app = app_on(f"redis://127.0.0.1:{free_port()}/0", fallback=off, enqueue_timeout=PATIENT_S)
    for _ in range(2):
        with pytest.raises(StoreUnavailable, match="check the url and that the server"):
            app.enqueue("work")
    assert not spool.exists()


def test_spool_on_tmpfs_is_refused_unless_fallback_ephemeral_is_set(
    app_on: Callable[..., App], caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = Path(f"/dev/shm/batchq-test-{os.getpid()}")
    if not Path("/dev/shm").is_dir():
        pytest.skip("no tmpfs on this system")
    monkeypatch.setattr(logging.getLogger("batchq"), "propagate", True)
    app = app_on(f"redis://127.0.0.1:{free_port()}/0", spool=str(folder), fallback_ephemeral=False)
    for _ in range(2):
        with pytest.raises(StoreUnavailable, match=r"no fallback.*is on tmpfs.*fallback_ephemeral"):
            app.enqueue("work")
    assert not folder.exists()
    assert len([record for record in caplog.records if "fallback_off" in record.getMessage()]) == 1
    allowed = app_on(f"redis://127.0.0.1:{free_port()}/0", spool=str(folder))
    try:
        assert allowed.enqueue("work").spooled
    finally:
        import shutil

        shutil.rmtree(folder, ignore_errors=True)


def test_error_names_both_causes_when_redis_and_the_spool_fail(app_on, spool, monkeypatch):
    retry_once(monkeypatch)
    spool.mkdir(mode=0o700)
    (spool / "letters.txt").write_text("not a spool")
    app = app_on(f"redis://127.0.0.1:{free_port()}/0", enqueue_timeout=PATIENT_S)
    with pytest.raises(StoreUnavailable, match=r"refused.*fallback spool also failed.*letters\.txt"):
        app.enqueue("work")


def test_error_reports_an_unknown_outcome_when_the_spool_is_unusable(
    app_on: Callable[..., App], redis_server: Server, spool: Path, monkeypatch
) -> None:
    retry_once(monkeypatch)
    spool.mkdir(mode=0o700)
    (spool / "letters.txt").write_text("not a spool")
    with Proxy(redis_server.port) as proxy:
        app = app_on(proxy.url)
        proxy.refusing = True
        with pytest.raises(StoreUnavailable) as not_sent:
            app.enqueue("work")
        proxy.refusing = False
        app = app_on(proxy.url, enqueue_timeout=PATIENT_S)
        app.enqueue("work")
        proxy.cut = lambda reply: True
        with pytest.raises(StoreUnavailable) as reply_lost:
            app.enqueue("work")
    assert (not_sent.value.maybe, not_sent.value.mark) == (False, None)
    assert reply_lost.value.maybe
    assert reply_lost.value.mark is not None


def test_resent_call_is_spooled_with_its_idempotency_key(spool: Path) -> None:
    """The original request may still reach Redis, even though the resend did not."""
    store = RedisStore(f"redis://127.0.0.1:{free_port()}/0", patience_s=0.1)
    fallback = Fallback(store, str(spool), RetentionPeriods(), ephemeral=True)
    assert fallback.enqueue(Q, [NewJob(new_id(), pack_row("work"))], IdempotencyKey("stream", 3), max_pending=1) is None
    assert [line["mark"] for line in spooled_lines(spool)] == [["stream", 3]]


@pytest.mark.process
def test_jobs_are_spooled_at_maxmemory_and_forwarded_when_memory_is_free(
    app_on: Callable[..., App], spool: Path, flavour: str, prefix: str
) -> None:
    server = Server(flavour, "--maxmemory-policy", "noeviction")
    try:
        app = app_on(server.url, enqueue_timeout=PATIENT_S)
        app.enqueue("work")
        server.client.config_set("maxmemory", 1)
        refs = [app.enqueue("work") for _ in range(5)]
        assert all(ref.spooled for ref in refs)
        store = RedisStore(server.url, prefix=prefix)
        assert forward_all(store, spool) == 0
        assert inbox.census(spool).jobs == 5
        strict = app_on(server.url, enqueue_timeout=PATIENT_S, fallback=False)
        with pytest.raises(StoreFull, match="maxmemory"):
            strict.enqueue("work")
        server.client.config_set("maxmemory", 0)
        assert forward_all(store, spool) == 5
        assert {ref.id for ref in refs} <= pending_ids(store)
        assert store.stats(Q).totals["forwarded"] == 5
        store.close()
    finally:
        server.stop()


# -- after an outage --------------------------------------------------------------------------------------------------


@pytest.mark.gate
def test_producer_forwards_spooled_jobs_on_later_successful_enqueues(
    redis_server: Server, app_on: Callable[..., App], direct: RedisStore, spool: Path
) -> None:
    with Proxy(redis_server.port) as proxy:
        app = app_on(proxy.url)
        proxy.refusing = True
        spooled = {app.enqueue("work").id for _ in range(100)}
        proxy.refusing = False
        set_timeout(app, 30)
        sent = set()
        while inbox.census(spool).files:
            ref = app.enqueue("work")
            (spooled if ref.spooled else sent).add(ref.id)
            time.sleep(0.01)
        assert sent
        assert pending_ids(direct) == spooled | sent
        totals = direct.stats(Q).totals
        assert (totals["enqueued"], totals["forwarded"]) == (len(spooled | sent), len(spooled))


def test_new_producer_forwards_jobs_spooled_by_an_earlier_one(
    redis_server: Server, app_on: Callable[..., App], direct: RedisStore, spool: Path
) -> None:
    with Proxy(redis_server.port) as proxy:
        first = app_on(proxy.url)
        proxy.refusing = True
        ref = first.enqueue("work")
        proxy.refusing = False
        other = app_on(proxy.url, enqueue_timeout=PATIENT_S)
        other.enqueue("work")
        assert ref.id in pending_ids(direct)


def test_outage_is_logged_with_the_number_of_spooled_jobs(
    redis_server: Server,
    app_on: Callable[..., App],
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(logging.getLogger("batchq"), "propagate", True)
    with Proxy(redis_server.port) as proxy:
        app = app_on(proxy.url)
        proxy.refusing = True
        for _ in range(30):
            app.enqueue("work")
        proxy.refusing = False
        set_timeout(app, 30)
        until(lambda: not app.enqueue("work").spooled, "a job reaches Redis")
    messages = [r.getMessage() for r in caplog.records if "store_" in r.getMessage()]
    assert len(messages) == 2
    assert int(messages[1].split("spooled=")[1].split(" ")[0]) >= 30


@pytest.mark.parametrize("done", [True, False], ids=["stored", "not stored"])
@pytest.mark.parametrize("finished", [True, False], ids=["completed", "left pending"])
def test_enqueue_with_an_unknown_outcome_runs_once(
    redis_server: Server, app_on: Callable[..., App], direct: RedisStore, spool: Path, done: bool, finished: bool
) -> None:
    with Proxy(redis_server.port) as proxy:
        app = app_on(proxy.url, enqueue_timeout=PATIENT_S)
        app.enqueue("warm")
        direct.register(Q, "w", 60_000)
        [warm] = direct.claim(Q, "w", 1, 0).claims
        direct.acknowledge(Q, "w", [Completed(warm)])
        held = proxy.hold(lambda frame, number: b"EVALSHA" in frame)
        # Refuse new connections, because a last-moment retry would not be held.
        proxy.refusing = True
        set_timeout(app, 0.3)
        ref = app.enqueue("work")
        assert ref.spooled
        assert held.caught.wait(DEADLINE_S)
        if done:
            held.release()
        if finished:
            if not done:
                forward_all(direct, spool)
            [claim] = direct.claim(Q, "w", 1, 0).claims
            assert claim.id == ref.id
            direct.acknowledge(Q, "w", [Completed(claim)])
        forward_all(direct, spool)
        # If the original request is still held, it reaches Redis only now.
        held.release()
        forward_all(direct, spool)
        assert inbox.census(spool).files == 0
        stats = direct.stats(Q)
        assert stats.totals["enqueued"] == 2
        assert stats.totals["completed"] == 1 + finished
        assert stats.counts["pending"] == 1 - finished


@pytest.mark.gate
def test_flapping_server_gets_each_job_once(
    redis_server: Server, app_on: Callable[..., App], direct: RedisStore, spool: Path
) -> None:
    accepted: list[str] = []
    stop = threading.Event()
    with Proxy(redis_server.port) as proxy:
        app = app_on(proxy.url, enqueue_timeout=0.05)

        def produce() -> None:
            accepted.extend(app.enqueue("work").id for _ in range(150))

        def cut_connections() -> None:
            while not stop.wait(0.003):
                proxy.cut_before = proxy.replies + 3
                if proxy.replies % 7 == 0:
                    proxy.refusing = not proxy.refusing
                    proxy.cut_all()

        breaker = threading.Thread(target=cut_connections)
        breaker.start()
        producers = [threading.Thread(target=produce) for _ in range(3)]
        for thread in producers:
            thread.start()
        proxied = RedisStore(proxy.url, prefix=direct.destination.split(" ")[1], patience_s=0.05)
        forwarder = RedisDrain(proxied, spool, RetentionPeriods(), everything=True)
        while any(thread.is_alive() for thread in producers):
            try:
                forwarder.run()
                time.sleep(0.002)
            except StoreUnavailable:
                time.sleep(0.01)
        stop.set()
        breaker.join()
        proxy.cut_before, proxy.refusing = None, False
        last = RedisStore(proxy.url, prefix=direct.destination.split(" ")[1])
        while RedisDrain(last, spool, RetentionPeriods()).run().files:
            pass
        proxied.close()
        last.close()
    assert len(accepted) == len(set(accepted)) == 450
    assert direct.stats(Q).totals["enqueued"] == 450
    assert pending_ids(direct) == set(accepted)


def test_result_of_a_spooled_job_is_available_after_forwarding(
    redis_server: Server, app_on: Callable[..., App], direct: RedisStore, spool: Path
) -> None:
    with Proxy(redis_server.port) as proxy:
        app = app_on(proxy.url)

        @app.job(result=True)
        def work() -> int:
            return 7

        proxy.refusing = True
        ref = work.enqueue()
        proxy.refusing = False
        forward_all(RedisStore(proxy.url, prefix=direct.destination.split(" ")[1]), spool)
        direct.register(Q, "w", 60_000)
        [claim] = direct.claim(Q, "w", 1, 0).claims
        assert direct.acknowledge(Q, "w", [Completed(claim, b"7", 60_000)]) == [ResultCode.OK]

        def result() -> int | None:
            # The circuit breaker probes Redis once a second.
            with suppress(StoreUnavailable):
                return ref.result(timeout=DEADLINE_S)

        assert until(result, "Redis is available") == 7


# -- a full queue ------------------------------------------------------------------------------------------------------


def test_when_full_spool_forwards_jobs_in_order_within_max_pending(
    app_on: Callable[..., App], redis_server: Server, direct: RedisStore, spool: Path
) -> None:
    app = app_on(redis_server.url, enqueue_timeout=PATIENT_S, max_pending=3, when_full="spool")
    call = app.call("work")
    assert [call.enqueue(n).spooled for n in range(5)] == [False] * 3 + [True] * 2
    with pytest.raises(QueueFull):
        call.options(when_full="raise").enqueue(9)
    with app.batch(), pytest.raises(QueueFull):
        call.enqueue(9)
    assert len(spooled_lines(spool)) == 2
    forwarder = RedisDrain(direct, spool, RetentionPeriods(), everything=True, max_pending=lambda queue: 3)
    assert forwarder.run().jobs == 0
    direct.register(Q, "w", 60_000)
    done = []
    for _ in range(5):
        assert direct.stats(Q).counts["pending"] <= 3
        [claim] = direct.claim(Q, "w", 1, 0).claims
        direct.acknowledge(Q, "w", [Completed(claim)])
        done.append(json.loads(claim.row)["args"][0])
        forwarder.run()
    assert done == [0, 1, 2, 3, 4]
    assert spooled_lines(spool) == []
