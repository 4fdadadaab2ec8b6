"""Parsing and validation of Redis URLs."""

import ssl
from contextlib import closing

import pytest

from batchq import App
from batchq.core.settings.config import load
from batchq.errors import ConfigError
from batchq.stores.redis.store import RedisStore
from batchq.stores.redis.transport.connect import connector_for
from batchq.stores.redis.transport.url import parse


@pytest.mark.parametrize(
    "url", ["redis://u:se/cret@db:1/0", "redis://u:se?cret@db/0", "redis://u:se#cret@db", "redis://db:port"]
)
def test_malformed_url_is_rejected_without_showing_its_password(url: str) -> None:
    """An unescaped character ends the host part early, so the client would silently connect to localhost."""
    with pytest.raises(ConfigError, match="percent-encoded") as refused:
        connector_for(url, socket_timeout_s=1)
    assert "cret" not in str(refused.value)


def test_percent_encoded_credentials_are_decoded() -> None:
    connector = connector_for("redis://us%40r:a%2Fb%23%25@db:1/0", socket_timeout_s=1)
    assert connector.where == "db:1"
    assert (connector.url.options["username"], connector.url.options["password"]) == ("us@r", "a/b#%")


def test_unknown_option_is_rejected_by_name() -> None:
    with pytest.raises(ConfigError, match=r"supported option \(.*ssl_ca_certs.*found ssl_ca_cert$"):
        parse("rediss://db/0?ssl_ca_cert=/x")


@pytest.mark.parametrize(
    ("url", "found"),
    [
        ("unix://", "no path"),
        ("unix:///?db=1", "no path"),
        ("redis://db?client_name=a%20b", "client_name of .*'a b'"),
        ("redis://db?ssl_ca_certs=ca.pem", "ssl_ca_certs is for TLS: write rediss://"),
    ],
)
def test_missing_socket_path_or_unusable_option_is_rejected(url: str, found: str) -> None:
    with pytest.raises(ConfigError, match=found):
        parse(url)


@pytest.mark.parametrize("kind", ["redis://[fe80::5]:7/0", "redis+sentinel://[fe80::5]:7/m"])
def test_ipv6_address_is_bracketed_and_loopback_addresses_are_equivalent(kind: str) -> None:
    assert connector_for(kind, socket_timeout_s=1).where.startswith("[fe80::5]:7")
    assert (
        connector_for("redis://[::1]:7", socket_timeout_s=1).place
        == connector_for("redis://127.0.0.1:7", socket_timeout_s=1).place
    )


def test_url_options_of_other_clients_are_accepted() -> None:
    assert parse("redis://db:1?db=3&socket_timeout=2&client_name=me&username=u&password=p").options["db"] == 3
    assert parse("unix:///run/redis@host.sock").options["path"] == "/run/redis@host.sock"
    parsed = parse("unix:///run/redis.sock?db=2")
    assert parsed.options == {"path": "/run/redis.sock", "db": 2}
    assert parse("rediss://db/4?ssl_cert_reqs=none").options == {"db": 4, "ssl_cert_reqs": ssl.CERT_NONE}


@pytest.mark.parametrize(
    ("url", "destination"),
    [
        ("redis://", "localhost:6379/0"),
        ("redis://:7/2/", "localhost:7/2"),
        ("redis://127.0.0.1:0", "localhost:6379/0"),
        ("rediss://u:a@b@DB/%31", "db:6379/1"),
        ("redis://a%2Db/2?db=4", "a-b:6379/4"),
        ("unix://:p@/run/a%20b.sock?db=3", "/run/a b.sock/3"),
        ("redis+sentinel://b:2,A/main/2", "a:26379,b:2/main/2"),
        ("redis+sentinel://[fe80::1%12]:1/main", "[fe80::1%12]:1/main/0"),
        ("redis+cluster://127.0.0.1:7", "127.0.0.1:7/0"),
        ("rediss+cluster://[::2]:2,[::1]/0", "[::1]:6379,[::2]:2/0"),
        ("redis+cluster://b,[::1]:2", "[::1]:2,b:6379/0"),
    ],
)
def test_fallback_address_is_stable(url, destination):
    """Fallback files written by earlier releases are found by these values."""
    assert RedisStore(url, prefix="bq").destination == f"{destination} bq"


@pytest.mark.parametrize(
    ("written", "read"),
    [
        ("valkey://u:p@db/1", "redis://u:p@db/1"),
        ("valkeys://db", "rediss://db"),
        ("valkey+sentinel://a,b/main", "redis+sentinel://a,b/main"),
        ("redis+socket:///run/r.sock", "unix:///run/r.sock"),
        ("redis+socket://:p@/run/r.sock?virtual_host=2", "unix://:p@/run/r.sock?db=2"),
        ("redis://db/0\n", "redis://db/0"),
        (" valkey://db/0\r\n", "redis://db/0"),
        ("spool:/var/valkey ", "spool:/var/valkey "),
    ],
)
def test_urls_of_other_clients_are_normalized(written, read):
    assert App(written).settings.url == load(environ={"BATCHQ_URL": written}).url == read


@pytest.mark.parametrize(
    ("url", "replacement"),
    [
        ("sentinel://a:1", "redis+sentinel://a:1/NAME,"),
        ("sentinel://:secret@a:1/2;sentinel://:secret@b:2/2", "redis+sentinel://:PASSWORD@a:1,b:2/NAME/2,"),
        ("sentinel://me:secret@a", "redis+sentinel://USER:PASSWORD@a/NAME,"),
        ("sentinel://:se/cret@a", "redis+sentinel://HOST:PORT,HOST:PORT/NAME/DB,"),
    ],
)
def test_celery_sentinel_url_is_rejected_with_its_replacement(url, replacement):
    with pytest.raises(ConfigError, match="master_name") as caught:
        App(url)
    assert replacement in str(caught.value)
    assert "cret" not in str(caught.value)


def test_options_of_other_clients_connect(redis_server, prefix):
    url = f"valkey://:@127.0.0.1:{redis_server.port}/0?encoding=utf-8&lib_name=shop&decode_responses=True\n"
    with closing(App(url, prefix=prefix, fallback=False)) as app:
        app.enqueue("work")
        assert app.store.stats("default").counts["pending"] == 1
