"""The ways to a server: TLS with a CA of one's own, a Unix socket, and names that nobody resolves in time."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from batchq import ConfigError, StoreUnavailable
from batchq.core.config import load
from batchq.job import NewJob, new_id, pack_row
from batchq.stores.factory import open_store
from batchq.stores.redis.store import RedisStore
from batchq.stores.redis.transport import connection
from tests.support.drive import check, drive
from tests.support.outages import APP
from tests.support.rig import opened
from tests.support.servers import Server
from tests.support.snippets import NO_POLLING, NO_POLLING_FLAGS
from tests.support.tls_proxy import CA_PEM, tls_in_front_of


@pytest.fixture(params=["127.0.0.1", "localhost"])
def tls_url(request: pytest.FixtureRequest, redis_server: Server) -> Iterator[str]:
    with tls_in_front_of(redis_server) as port:
        yield f"rediss://{request.param}:{port}/0?ssl_ca_certs={CA_PEM}"


def test_every_move_is_done_under_tls(tls_url: str, prefix: str) -> None:
    """The server shows a certificate of a CA that the url names."""
    store = open_store(tls_url, load({"prefix": prefix, "enqueue_timeout": "30s"}, environ={}))
    drive(store)
    check(store, "TLS")
    store.close()


@pytest.mark.parametrize("tls_url", ["localhost"], indirect=True)
def test_pool_runs_under_tls(tls_url: str, prefix: str, tmp_path: Path) -> None:
    """Workers, their waits for hints, and the master's."""
    with opened(tmp_path, "redis", tls_url, prefix) as rig:
        rig.app(APP + NO_POLLING)
        rig.start(*NO_POLLING_FLAGS, n=2)
        ids = rig.enqueue_many("work", [()] * 30)
        rig.until_counts(done=30, active=0)
        rig.until_started(rig.enqueue("work", delay_ms=10))
        assert {entry.job for entry in rig.ledger.ends()} >= set(ids)


def test_certificate_of_a_stranger_is_refused(redis_server: Server, prefix: str) -> None:
    """Without the CA, and under a name that the certificate does not have: nothing is sent."""
    with tls_in_front_of(redis_server) as port:
        for url in (f"rediss://127.0.0.1:{port}/0", f"rediss://127.0.0.2:{port}/0?ssl_ca_certs={CA_PEM}"):
            store = RedisStore(url, prefix=prefix, patience_s=0.2)
            with pytest.raises(StoreUnavailable) as away:
                store.enqueue("mail", [NewJob(new_id(), pack_row("work"))])
            assert away.value.maybe is False
            store.close()


@pytest.mark.parametrize("option", ["ssl_ca_certs", "ssl_certfile"])
def test_file_of_a_certificate_that_is_not_there_is_named(
    redis_server: Server, single_attempt: Callable[..., RedisStore], prefix: str, option: str
) -> None:
    """It may come back (certificates are renewed): an outage, whose line says which file."""
    with tls_in_front_of(redis_server) as port:
        store = single_attempt(f"rediss://127.0.0.1:{port}/0?{option}=/no/such.pem", prefix=prefix)
        with pytest.raises(StoreUnavailable, match=f"{option} /no/such.pem can't be used"):
            store.enqueue("mail", [NewJob(new_id(), pack_row("work"))])
        store.close()


def test_unknown_ciphers_are_a_config_error() -> None:
    with pytest.raises(ConfigError, match="ssl_ciphers"):
        RedisStore("rediss://127.0.0.1/0?ssl_ciphers=NONE-SUCH")


def test_address_that_swallows_all_leaves_time_for_the_next(
    redis_server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A name of two addresses, as of IPv6 that is not routed and IPv4 that is."""
    with socket.socket() as deaf, ExitStack() as filling:
        deaf.bind(("127.0.0.1", 0))
        deaf.listen(0)
        for _ in range(3):
            # Until its queue is full: from then on it answers nobody.
            one = filling.enter_context(socket.socket())
            one.setblocking(False)
            one.connect_ex(deaf.getsockname())
        ports = iter((deaf.getsockname()[1], redis_server.port))
        look_up = socket.getaddrinfo
        monkeypatch.setattr(connection, "resolve", lambda *_: ["127.0.0.1"] * 2)
        monkeypatch.setattr(socket, "getaddrinfo", lambda host, _, *rest: look_up(host, next(ports), *rest))
        store = RedisStore("redis://two.example", patience_s=0)
        assert store.now_ms() > 0
        store.close()


def test_every_move_is_done_over_a_unix_socket(serve: Callable[..., Server], prefix: str, tmp_path: Path) -> None:
    """unix:///path; its place is the path."""
    path = tmp_path / "s"
    serve("--unixsocket", str(path))
    store = open_store(f"unix://{path}?db=2", load({"prefix": prefix, "enqueue_timeout": "30s"}, environ={}))
    drive(store)
    check(store, "a Unix socket")
    assert isinstance(store, RedisStore)
    assert store.destination == f"{path}/2 {prefix}"
    store.close()


# -- names -----------------------------------------------------------------------------------------------------------


@pytest.fixture
def resolver(monkeypatch: pytest.MonkeyPatch) -> Iterator[threading.Event]:
    """Answers no name until the event is set, as one behind a network that swallows all. `asked` counts."""
    answers = threading.Event()
    ask = socket.getaddrinfo

    def slow(host: Any, *args: Any, **options: Any) -> Any:
        if host == "db.example":
            answers.wait()
            host = "127.0.0.1"
        return ask(host, *args, **options)

    monkeypatch.setattr(socket, "getaddrinfo", slow)
    yield answers
    answers.set()


def test_resolver_that_does_not_answer_takes_no_more_than_the_patience(
    redis_server: Server, prefix: str, resolver: threading.Event
) -> None:
    """A producer waits `enqueue_timeout`, not as long as the system's resolver; and each try asks the same question."""
    store = RedisStore(f"redis://db.example:{redis_server.port}/0", prefix=prefix, patience_s=0.3)
    before = set(threading.enumerate())
    for _ in range(3):
        with pytest.raises(StoreUnavailable, match=r"no address of db\.example") as away:
            store.enqueue("mail", [NewJob(new_id(), pack_row("work"))])
        assert away.value.maybe is False
    assert len(set(threading.enumerate()) - before) == 1
    resolver.set()
    store._links.patience_s = 30
    store.enqueue("mail", [NewJob(new_id(), pack_row("work"))])
    assert store.stats("mail").counts["pending"] == 1
    store.close()
