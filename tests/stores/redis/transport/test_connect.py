"""Connection retries, timeouts, the circuit breaker and the classification of error replies."""

import logging
import re
import time
from pathlib import Path
from unittest.mock import patch

import pytest
import tenacity

import batchq
from batchq.core.formats.states import ResultCode, State
from batchq.core.util.clock import ManualClock
from batchq.errors import (
    ConfigError,
    InternalError,
    StoreCorrupt,
    StoreDenied,
    StoreFull,
    StoreUnavailable,
)
from batchq.job import Claim, Completed, NewJob, Retried, pack_error, pack_row
from batchq.stores.redis.store import RedisStore
from batchq.stores.redis.transport import connect
from batchq.stores.redis.transport.connect import Links, connector_for
from batchq.stores.redis.transport.link import Link, Reply
from batchq.stores.redis.transport.outage import Outage
from batchq.stores.redis.transport.replies import AttemptFailed, ErrorReply, raise_for
from tests.support.proxy import Proxy
from tests.support.servers import Server, free_port
from tests.support.timeouts import ignore_stalls
from tests.support.waiting import DEADLINE_S

SOURCES = Path(connect.__file__).parent
PING = [("PING",)]


def ping(link: Link, again: bool) -> list[Reply]:
    return link.ask(PING)


@pytest.fixture
def unreachable_url() -> str:
    """A URL whose port has no listener."""
    return f"redis://127.0.0.1:{free_port()}/0"


def links_to(url: str, patience_s: float | None, socket_timeout_s: float = 5.0) -> Links:
    return Links(connector_for(url, socket_timeout_s=socket_timeout_s), patience_s=patience_s)


# -- retries ----------------------------------------------------------------------------------------------------------


def test_tenacity_and_redis_are_imported_only_by_the_transport() -> None:
    users = [path.name for path in SOURCES.rglob("*.py") if re.search(r"\btenacity\b", path.read_text())]
    assert users == ["connect.py"]
    sources = Path(batchq.__file__).parent.rglob("*.py")
    assert {path.parent for path in sources if re.search(r"^ *(import|from) redis\b", path.read_text(), re.M)} == {
        SOURCES
    }


def test_job_retries_do_not_use_connection_retries(
    redis_server: Server, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_on_retry(*args: object, **kwargs: object) -> list[Reply]:
        raise AssertionError("the connection was retried")

    monkeypatch.setattr(Links, "_retry", fail_on_retry)
    store = RedisStore(redis_server.url, prefix=prefix)
    store.register("mail", "w", 15_000)
    store.enqueue("mail", [NewJob("j", pack_row("send"))])
    for attempt in range(1, 4):
        claims: tuple[Claim, ...] = ()
        while not claims:
            # Due in the next millisecond.
            claims = store.claim("mail", "w", 1, 0).claims
        [claim] = claims
        assert claim.attempt == attempt
        failed = Retried(claim, 0, 3, pack_error("ValueError", "no", attempt=attempt, at_ms=1))
        assert store.acknowledge("mail", "w", [failed]) == [ResultCode.OK if attempt < 3 else ResultCode.DEAD]
    job = store.get("mail", "j")
    assert job is not None
    assert job.state is State.DEAD
    store.close()


def test_call_without_a_timeout_retries_until_give_up_returns_true(unreachable_url: str) -> None:
    links = links_to(unreachable_url, None)
    tries = 0
    links.give_up = lambda: tries == 5

    def exchange(link: Link, again: bool) -> list[Reply]:
        nonlocal tries
        assert again is (tries > 0)
        tries += 1
        return ping(link, again)

    with pytest.raises(
        StoreUnavailable, match=r"^redis at [\d.:]+: Connection refused; check the url and that the server"
    ):
        links.run(exchange)
    assert tries == 5


@pytest.fixture
def clock(monkeypatch):
    """Replace the retry policy's clock with one that only its sleeps advance. Sockets never reach their deadline."""
    clock = ManualClock()
    clock.advance((time.monotonic() + 3600) * 1000)
    monkeypatch.setattr(connect, "monotonic", clock.monotonic)
    monkeypatch.setattr(connect, "sleep", lambda seconds: clock.advance(seconds * 1000 + 0.001))
    return clock


@pytest.mark.parametrize("patience_s", [5, 20])
def test_retries_end_at_the_deadline(unreachable_url, clock, patience_s):
    began = clock.monotonic()
    with pytest.raises(StoreUnavailable) as failure:
        links_to(unreachable_url, patience_s).run(ping)
    assert 0 < clock.monotonic() - began < patience_s + 0.01
    assert failure.value.maybe is False


@pytest.mark.parametrize("opened", [False, True])
def test_call_to_an_unresponsive_server_times_out_before_the_socket_timeout(redis_server, opened, monkeypatch):
    with Proxy(redis_server.port) as proxy:
        links = links_to(proxy.url, None, socket_timeout_s=3600)
        if opened:
            links.run(ping)
        ignore_stalls(monkeypatch)
        links.patience_s = 0.3
        proxy.silent = True
        began = time.monotonic()
        with pytest.raises(StoreUnavailable) as caught:
            links.run(ping)
        assert time.monotonic() - began > 0.25
        # A new connection times out in the handshake, so the command was never sent.
        assert caught.value.maybe is opened
        links.forget()


def test_late_timeout_does_not_hide_the_earlier_error(unreachable_url, clock, monkeypatch):
    monkeypatch.setattr(connect, "PAUSES", tenacity.wait_fixed(0.05))
    began = clock.monotonic()

    def exchange(link, again):
        if clock.monotonic() > began + 1.1:
            raise AttemptFailed("Timeout", sent=True, timed_out=True)
        return ping(link, again)

    with pytest.raises(StoreUnavailable, match="Connection refused") as failure:
        links_to(unreachable_url, 2.0).run(exchange)
    assert failure.value.maybe


def test_single_attempt_call_retries_only_on_a_stale_connection(
    redis_server: Server, unreachable_url: str, clock
) -> None:
    links = links_to(unreachable_url, 0)
    began = clock.monotonic()
    with pytest.raises(StoreUnavailable):
        links.run(ping)
    assert clock.monotonic() == began
    with Proxy(redis_server.port) as proxy:
        links = links_to(proxy.url, 0)
        links.run(ping)
        proxy.cut_all()
        assert links.run(ping) == [b"PONG"]
        assert links.outage.count == 0
        links.forget()


def test_unknown_outcome_starts_a_new_idempotency_stream(redis_server: Server) -> None:
    """Otherwise Redis could mistake one of the calls for a duplicate of the other."""
    with Proxy(redis_server.port) as proxy:
        links = links_to(proxy.url, None)
        stream_ids: list[str] = []

        def exchange(link: Link, again: bool) -> list[Reply]:
            stream_ids.append(link.stream_id)
            return link.ask(PING)

        links.run(exchange)
        links.run(exchange)
        assert stream_ids[0] == stream_ids[1], "successful calls share a stream, because each costs a key"
        proxy.silent, links.patience_s = True, 0.2
        with pytest.raises(StoreUnavailable):
            links.run(exchange)
        proxy.silent, links.patience_s = False, None
        links.run(exchange)
        assert set(stream_ids[:-1]) == {stream_ids[0]}
        assert stream_ids[-1] != stream_ids[0]
        links.forget()


@pytest.mark.gate
def test_closed_connections_do_not_count_against_the_pool_limit(redis_server: Server) -> None:
    links = links_to(redis_server.url, None)
    for _ in range(300):
        links.run(ping)
        links.forget()


# -- the circuit breaker ----------------------------------------------------------------------------------------------


def test_fail_fast_contacts_the_server_once_per_probe_interval(redis_server, clock):
    with Proxy(redis_server.port) as proxy:
        links = links_to(proxy.url, 0.4)
        links.fails_fast = proxy.refusing = True
        with pytest.raises(StoreUnavailable):
            links.run(ping)
        proxy.refusing = False
        failed_at = clock.monotonic()
        for _ in range(10):
            with pytest.raises(StoreUnavailable):
                links.run(ping)
        assert clock.monotonic() == failed_at
        clock.advance(connect.PROBE_EVERY_S * 1000 + 1)
        assert links.run(ping) == [b"PONG"]
        assert (links.outage.since, links.outage.count) == (None, 1)
        links.forget()


# -- log events and errors --------------------------------------------------------------------------------------------


def test_outage_is_logged_once_at_its_start_and_once_at_its_end(
    unreachable_url: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(logging.getLogger("batchq"), "propagate", True)
    links = links_to(unreachable_url, 0.05)
    for _ in range(5):
        with pytest.raises(StoreUnavailable):
            links.run(ping)
    links.outage.spooled += 3
    links.outage.end()
    links.outage.end()
    lines = [record.getMessage() for record in caplog.records]
    assert len(lines) == 2
    assert lines[0].startswith("store_unavailable error=")
    assert re.fullmatch(r"store_back store=127\.0\.0\.1:\d+ after_ms=\d+ spooled=3 outages=1", lines[1])


def test_outage_events_include_an_explanation(caplog: pytest.LogCaptureFixture) -> None:
    outage = Outage("here", ("forwarding_stands", "store_takes"))
    outage.begin(AttemptFailed("OOM"))
    outage.end()
    assert [record.batchq["why"] for record in caplog.records] == [
        "spooled jobs wait until the store has room",
        "the store accepts jobs again",
    ]


def test_outage_records_whether_the_server_refused_the_call() -> None:
    outage = Outage("here")
    outage.quiet = True
    outage.begin(AttemptFailed("READONLY", refused=True))
    assert outage.refused
    outage.end()
    outage.begin(AttemptFailed("refused"))
    assert not outage.refused
    assert outage.count == 2


@pytest.mark.parametrize(
    ("code", "remedy"),
    [
        ("READONLY You can't write against a read only replica.", "point the url at the primary"),
        ("BUSY Redis is busy running a script.", "SCRIPT KILL"),
        ("MISCONF Errors writing to the AOF file", "disk"),
        ("NOREPLICAS Not enough good replicas to write.", "min-replicas-to-write"),
        ("CLUSTERDOWN The cluster is down", "CLUSTER INFO"),
    ],
)
def test_refusal_names_its_remedy_instead_of_suggesting_the_server_is_down(
    code: str, remedy: str, unreachable_url: str
) -> None:
    links = links_to(unreachable_url, 0)

    def refused(link: Link, again: bool) -> list[Reply]:
        raise_for(ErrorReply(code), "here:6379")

    with pytest.raises(
        StoreUnavailable, match=f"redis at here:6379: {re.escape(code)}; .*{re.escape(remedy)}"
    ) as caught:
        links.run(refused)
    assert "check the url and that the server" not in str(caught.value)


@pytest.mark.parametrize(
    ("text", "kind", "message"),
    [
        ("LOADING Redis is loading the dataset in memory", AttemptFailed, "LOADING"),
        ("READONLY You can't write against a read only replica.", AttemptFailed, "READONLY"),
        ("BUSY Redis is busy running a script.", AttemptFailed, "BUSY"),
        ("MISCONF Errors writing to the AOF file", AttemptFailed, "MISCONF"),
        ("OOM command not allowed when used memory > 'maxmemory'.", StoreFull, "maxmemory"),
        ("NOAUTH Authentication required.", AttemptFailed, "user and password"),
        ("NOPERM User x has no permissions to run the 'evalsha' command", StoreDenied, "evalsha"),
        ("WRONGTYPE Operation against a key", StoreCorrupt, "WRONGTYPE"),
        ("ERR unknown command 'EVALSHA', with args beginning with:", StoreDenied, "has renamed it"),
        ("ERR user_script:3: attempt to index a nil value", InternalError, "nil value"),
        ("ERR max requests limit exceeded", AttemptFailed, "limit exceeded"),
    ],
)
def test_error_reply_maps_to_an_exception_and_message(text: str, kind: type[Exception], message: str) -> None:
    with pytest.raises(kind, match=re.escape(message)):
        raise_for(ErrorReply(text), "here:6379")


def test_unknown_database_number_is_a_config_error(redis_server: Server, prefix: str) -> None:
    store = RedisStore(redis_server.url.removesuffix("/0") + "/9999", prefix=prefix)
    with pytest.raises(ConfigError, match=r"expected a database.*found 9999"):
        store.now_ms()


def test_outcomes_sent_again_after_a_failed_call_are_not_fenced(redis_server: Server, prefix: str) -> None:
    store = RedisStore(redis_server.url, prefix=prefix)
    store.register("mail", "w", 15_000)
    store.enqueue("mail", [NewJob("a", pack_row("send")), NewJob("b", pack_row("send"))])
    first, second = store.claim("mail", "w", 2, 0).claims
    error = pack_error("ValueError", "no", attempt=1, at_ms=1)
    outcomes = [Retried(first, 60_000, 5, error), Completed(second)]
    delayed = f"{prefix}:{{mail}}:delayed"
    redis_server.client.set(delayed, "not ours")
    with pytest.raises(StoreCorrupt, match="WRONGTYPE"):
        store.exchange("mail", "w", outcomes, 0, 0)
    redis_server.client.delete(delayed)
    assert store.exchange("mail", "w", outcomes, 0, 0).codes == (ResultCode.OK, ResultCode.OK)
    assert store.stats("mail").totals["fenced"] == 0
    store.close()


def test_acknowledgement_repeated_after_an_unknown_outcome_is_not_fenced(redis_server: Server, prefix: str) -> None:
    with Proxy(redis_server.port) as proxy:
        store = RedisStore(proxy.url, prefix=prefix)
        store.register("mail", "w", 15_000)
        store.enqueue("mail", [NewJob("first", pack_row("send")), NewJob("j", pack_row("send"))])
        [first, claim] = store.claim("mail", "w", 2, 0).claims
        # Load the script, so that the held request runs when it arrives.
        store.acknowledge("mail", "w", [Completed(first)])
        held = proxy.hold(lambda frame, number: b"EVALSHA" in frame)
        # Refuse new connections, because a last-moment retry would not be held.
        proxy.refusing = True
        done = [Completed(claim)]
        with patch.object(Links, "call_s", 0.2), pytest.raises(StoreUnavailable):
            store.acknowledge("mail", "w", done)
        assert held.caught.wait(DEADLINE_S)
        proxy.refusing = False
        held.release()
        assert store.acknowledge("mail", "w", done) == [ResultCode.SETTLED]
        assert store.acknowledge("mail", "w", done) == [ResultCode.STALE]
        assert store.stats("mail").totals["fenced"] == 1
        store.close()
