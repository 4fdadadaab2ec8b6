"""Connecting to Redis: TLS, Unix sockets and name resolution."""

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from batchq import ConfigError, StoreUnavailable
from batchq.core.settings.config import load
from batchq.job import NewJob, new_id, pack_row
from batchq.stores.factory import open_store
from batchq.stores.redis.store import RedisStore
from batchq.stores.redis.transport import connection
from tests.support.drive import check, drive
from tests.support.facilities import linux_only
from tests.support.outages import APP
from tests.support.rig import opened
from tests.support.servers import Server
from tests.support.snippets import NO_POLLING, NO_POLLING_FLAGS
from tests.support.startup.sitecustomize import PATIENT_S
from tests.support.timeouts import ignore_stalls, retry_once
from tests.support.tls_proxy import TRUST_CA, tls_in_front_of


@pytest.fixture(params=["127.0.0.1", "localhost"])
def tls_url(request: pytest.FixtureRequest, redis_server: Server) -> Iterator[str]:
    with tls_in_front_of(redis_server) as port:
        yield f"rediss://{request.param}:{port}/0?{TRUST_CA}"


def test_every_store_operation_works_over_tls(tls_url: str, prefix: str) -> None:
    store = open_store(tls_url, load({"prefix": prefix}, environ={}))
    drive(store)
    check(store, "TLS")
    store.close()


@pytest.mark.process
@pytest.mark.parametrize("tls_url", ["localhost"], indirect=True)
def test_pool_runs_over_tls(tls_url: str, prefix: str, tmp_path: Path) -> None:
    with opened(tmp_path, "redis", tls_url, prefix) as rig:
        rig.app(APP + NO_POLLING)
        rig.start(*NO_POLLING_FLAGS, n=2)
        ids = rig.enqueue_many("work", [()] * 30)
        rig.until_counts(done=30, active=0)
        rig.until_started(rig.enqueue("work", delay_ms=10))
        assert {entry.job for entry in rig.ledger.ends()} >= set(ids)


def test_untrusted_or_mismatched_certificate_is_refused(redis_server, prefix, resolver, monkeypatch):
    retry_once(monkeypatch)
    resolver.set()
    with tls_in_front_of(redis_server) as port:
        for url in (f"rediss://127.0.0.1:{port}/0", f"rediss://db.example:{port}/0?{TRUST_CA}"):
            store = RedisStore(url, prefix=prefix)
            with pytest.raises(StoreUnavailable, match="certificate") as caught:
                store.enqueue("mail", [NewJob(new_id(), pack_row("work"))])
            assert caught.value.maybe is False
            store.close()


@pytest.mark.parametrize("option", ["ssl_ca_certs", "ssl_certfile"])
def test_missing_certificate_file_is_an_outage_that_names_the_file(
    redis_server: Server, single_attempt: Callable[..., RedisStore], prefix: str, option: str
) -> None:
    """The file may reappear, as it does when a certificate is renewed."""
    with tls_in_front_of(redis_server) as port:
        store = single_attempt(f"rediss://127.0.0.1:{port}/0?{option}=/no/such.pem", prefix=prefix)
        with pytest.raises(StoreUnavailable, match=f"{option} /no/such.pem can't be used"):
            store.enqueue("mail", [NewJob(new_id(), pack_row("work"))])
        store.close()


def test_unknown_ciphers_are_a_config_error() -> None:
    with pytest.raises(ConfigError, match="ssl_ciphers"):
        RedisStore("rediss://127.0.0.1/0?ssl_ciphers=NONE-SUCH")


@linux_only  # macOS takes a backlog of 0 for the default
def test_unresponsive_address_leaves_time_to_try_the_next(
    redis_server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This happens when a host name has an unrouted IPv6 address and a working IPv4 address."""
    with socket.socket() as unresponsive, ExitStack() as stack:
        unresponsive.bind(("127.0.0.1", 0))
        unresponsive.listen(0)
        for _ in range(3):
            # Fill the listen backlog, so that further connections get no reply.
            one = stack.enter_context(socket.socket())
            one.setblocking(False)
            one.connect_ex(unresponsive.getsockname())
        ports = iter((unresponsive.getsockname()[1], redis_server.port))
        look_up = socket.getaddrinfo
        monkeypatch.setattr(connection, "resolve", lambda *_: ["127.0.0.1"] * 2)
        monkeypatch.setattr(socket, "getaddrinfo", lambda host, _, *rest: look_up(host, next(ports), *rest))
        store = RedisStore("redis://two.example", patience_s=0, socket_timeout_s=2)
        assert store.now_ms() > 0
        store.close()


def test_every_store_operation_works_over_a_unix_socket(
    serve: Callable[..., Server], prefix: str, tmp_path: Path
) -> None:
    path = tmp_path / "s"
    serve("--unixsocket", str(path))
    store = open_store(f"unix://{path}?db=2", load({"prefix": prefix}, environ={}))
    drive(store)
    check(store, "a Unix socket")
    assert isinstance(store, RedisStore)
    assert store.destination == f"{path}/2 {prefix}"
    store.close()


# -- name resolution --------------------------------------------------------------------------------------------------


@pytest.fixture
def resolver(monkeypatch: pytest.MonkeyPatch) -> Iterator[threading.Event]:
    """Block lookups of `db.example` until the event is set."""
    may_answer = threading.Event()
    getaddrinfo = socket.getaddrinfo

    def slow(host: Any, *args: Any, **options: Any) -> Any:
        if host == "db.example":
            may_answer.wait()
            host = "127.0.0.1"
        return getaddrinfo(host, *args, **options)

    monkeypatch.setattr(socket, "getaddrinfo", slow)
    yield may_answer
    may_answer.set()


def test_hung_dns_lookup_times_out_and_is_shared_by_later_calls(redis_server, prefix, resolver, monkeypatch):
    store = RedisStore(f"redis://db.example:{redis_server.port}/0", prefix=prefix, patience_s=0.3)
    before = set(threading.enumerate())
    for _ in range(3):
        ignore_stalls(monkeypatch)
        with pytest.raises(StoreUnavailable, match=r"no address of db\.example") as caught:
            store.enqueue("mail", [NewJob(new_id(), pack_row("work"))])
        assert caught.value.maybe is False
    assert len(set(threading.enumerate()) - before) == 1
    resolver.set()
    store._links.patience_s = PATIENT_S
    store.enqueue("mail", [NewJob(new_id(), pack_row("work"))])
    assert store.stats("mail").counts["pending"] == 1
    store.close()
